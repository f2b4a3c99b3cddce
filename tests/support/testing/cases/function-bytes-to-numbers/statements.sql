-- The registers hold 0xFFFFFF38, 0x0000000200000001 and the double 230.5, big-endian.
-- A wrong length or an unknown byte order gives NULL.
CREATE STREAM registers (meter INT KEY, watts BYTES, joules BYTES, volts BYTES) WITH (kafka_topic='registers', value_format='JSON');
CREATE STREAM readings AS
  SELECT meter, INT_FROM_BYTES(watts) AS watts, INT_FROM_BYTES(watts, 'LITTLE_ENDIAN') AS watts_swapped,
         INT_FROM_BYTES(watts, 'NETWORK') AS unknown_order, BIGINT_FROM_BYTES(joules) AS joules,
         BIGINT_FROM_BYTES(watts) AS too_short, DOUBLE_FROM_BYTES(volts) AS volts,
         DOUBLE_FROM_BYTES(TO_BYTES('PQrXo3D9SEA=', 'base64'), 'LITTLE_ENDIAN') AS hertz
  FROM registers;
