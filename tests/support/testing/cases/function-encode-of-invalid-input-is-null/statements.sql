CREATE STREAM s (k STRING KEY, t STRING) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o AS SELECT k, ENCODE(t, 'base64', 'hex') AS b, ENCODE(t, 'hex', 'utf8') AS h, LEN(TO_BYTES(t, 'base64')) AS n,
  LEN(ENCODE(RPAD(t, 60, 'x'), 'ascii', 'base64')) AS one_line FROM s;
