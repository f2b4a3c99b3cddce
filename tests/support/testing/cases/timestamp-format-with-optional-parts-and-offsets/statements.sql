CREATE STREAM s (k STRING KEY, t STRING) WITH (kafka_topic='in', value_format='json', timestamp='t', timestamp_format='yyyy-MM-dd''T''HH:mm[:ss[.SSSSSSSSS]]X');
CREATE STREAM o AS SELECT k, ROWTIME AS ms FROM s;
