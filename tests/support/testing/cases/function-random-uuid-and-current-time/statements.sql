CREATE STREAM s (k STRING KEY, b BYTES) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o AS SELECT k, LEN(UUID()) AS n, UUID() = UUID() AS same, UUID(b) AS spelled, RANDOM() BETWEEN 0 AND 1 AS in_range,
  UNIX_DATE() = UNIX_TIMESTAMP() / 86400000 AS today FROM s;
