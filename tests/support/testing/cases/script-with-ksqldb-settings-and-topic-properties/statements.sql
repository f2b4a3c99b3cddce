SET 'auto.offset.reset' = 'earliest';
SET 'ksql.streams.cache.max.bytes.buffering' = '0';
CREATE SOURCE STREAM s (k STRING KEY, n INT) WITH (kafka_topic='in', value_format='json', partitions='2', replicas=1, retention_ms=-1);
CREATE STREAM o WITH (replicas=1, retention_ms=31536000000) AS SELECT * FROM s;
