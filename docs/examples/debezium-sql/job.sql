CREATE STREAM changes (op STRING, before STRUCT<id INT>, after STRUCT<id INT, tier STRING, cents BIGINT>)
  WITH (kafka_topic = 'crm.public.subscriptions', value_format = 'json');

-- The database's table as it is now. A delete has its id in `before`, and removes the row.
CREATE TABLE subscriptions AS
  SELECT COALESCE(after->id, before->id) AS id,
         LATEST_BY_OFFSET(after->tier, false) AS tier,
         LATEST_BY_OFFSET(after->cents, false) AS cents
  FROM changes
  GROUP BY COALESCE(after->id, before->id)
  HAVING LATEST_BY_OFFSET(op) <> 'd';

-- An aggregate over a table subtracts a row's old values before it adds the new ones.
CREATE TABLE revenue AS
  SELECT tier, COUNT(*) AS subscribers, SUM(cents) AS cents
  FROM subscriptions
  GROUP BY tier;
