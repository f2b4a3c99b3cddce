-- A key that never matched gives no record. Its state is kept while it is hidden.
CREATE STREAM postings (account STRING KEY, cents BIGINT) WITH (kafka_topic='postings', value_format='JSON');
CREATE TABLE overdrawn AS
  SELECT account, SUM(cents) AS balance, COUNT(*) AS postings FROM postings GROUP BY account HAVING SUM(cents) < 0;
