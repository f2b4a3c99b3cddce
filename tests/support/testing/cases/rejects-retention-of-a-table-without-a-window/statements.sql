CREATE STREAM s (n INT) WITH (kafka_topic='in', value_format='json');
CREATE TABLE o WITH (retention_ms=1000) AS SELECT n, COUNT(*) FROM s GROUP BY n;
