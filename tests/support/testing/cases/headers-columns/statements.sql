CREATE STREAM s (k STRING KEY, trace BYTES HEADER('trace'), n INT, absent BYTES HEADER('absent')) WITH (kafka_topic='in', value_format='json');
CREATE STREAM t (k STRING KEY, n INT, h ARRAY<STRUCT<key STRING, value BYTES>> HEADERS) WITH (kafka_topic='other', value_format='json');
CREATE STREAM o AS SELECT *, FROM_BYTES(trace, 'utf8') AS text FROM s;
CREATE STREAM p AS SELECT k, h FROM t;
