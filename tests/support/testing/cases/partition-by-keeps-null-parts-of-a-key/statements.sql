CREATE STREAM s (a INT, b STRING, n INT) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o WITH (key_format='json') AS SELECT a, b, n FROM s PARTITION BY a, b;
CREATE TABLE t WITH (key_format='json') AS SELECT a, b, COUNT(*) AS c FROM s GROUP BY a, b;
