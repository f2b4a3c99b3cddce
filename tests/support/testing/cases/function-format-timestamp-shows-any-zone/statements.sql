CREATE STREAM s (k STRING KEY, t TIMESTAMP, zone STRING) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o AS SELECT k, FORMAT_TIMESTAMP(t, 'HH:mm[XXX]', '+05:30') AS fixed, FORMAT_TIMESTAMP(t, 'HH:mmX VV', zone) AS computed FROM s;
