CREATE STREAM loans (reader STRING KEY, book INT, days INT) WITH (kafka_topic='loans', value_format='JSON');
CREATE TABLE visits AS SELECT reader, COUNT(*) AS n, LATEST_BY_OFFSET(book) AS book
  FROM loans WINDOW SESSION (10 MILLISECONDS) GROUP BY reader;
