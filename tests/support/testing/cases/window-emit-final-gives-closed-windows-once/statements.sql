CREATE STREAM loans (reader STRING KEY, book INT, days INT) WITH (kafka_topic='loans', value_format='JSON');
CREATE TABLE busy AS SELECT reader, SUM(days) AS days
  FROM loans WINDOW TUMBLING (SIZE 1 SECOND) GROUP BY reader HAVING COUNT(*) > 1 EMIT FINAL;
