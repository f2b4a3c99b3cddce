CREATE STREAM s (k STRING KEY, t BIGINT, a ARRAY<INT>, i INT) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o AS SELECT k, FORMAT_TIMESTAMP(FROM_UNIXTIME(t), 'yyyy') AS y, a[i] AS item FROM s;
