CREATE STREAM tide_heights (gauge INT KEY, metres DOUBLE) WITH (kafka_topic='tide-heights', value_format='KAFKA');
CREATE STREAM above_datum AS SELECT gauge, metres + 0.5 AS metres FROM tide_heights;
