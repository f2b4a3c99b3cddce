-- The frame is the ASCII text ACK:42.
CREATE STREAM frames (modem STRING KEY, frame BYTES, trailer BYTES) WITH (kafka_topic='frames', value_format='JSON');
CREATE STREAM frame_parts AS
  SELECT modem, frame, LEN(frame) AS frame_length, SUBSTRING(frame, 5) AS body, SUBSTRING(frame, -5, 2) AS inner_part,
         SPLIT(frame, TO_BYTES('3A', 'hex')) AS fields, CONCAT(frame, trailer, TO_BYTES('0D', 'hex')) AS line,
         CONCAT_WS(TO_BYTES('0A', 'hex'), trailer, frame, frame) AS repeated,
         LPAD(frame, 9, TO_BYTES('<>', 'ascii')) AS padded_left, RPAD(frame, 11, TO_BYTES('<>', 'ascii')) AS padded_right,
         LPAD(frame, 0, frame) AS to_zero, LPAD(frame, -4, frame) AS to_negative
  FROM frames;
