-- Undecodable bytes become U+FFFD and unencodable characters a question mark.
-- Hex with an odd number of digits is NULL, unless ENCODE finds the prefix 0x and pads it.
CREATE STREAM tags (reader STRING KEY, payload BYTES, damaged BYTES, town STRING) WITH (kafka_topic='nfc-tags', value_format='JSON');
CREATE STREAM decoded AS
  SELECT reader, FROM_BYTES(payload, 'utf8') AS as_utf8, FROM_BYTES(payload, 'ascii') AS as_ascii,
         FROM_BYTES(payload, 'hex') AS as_hex, FROM_BYTES(payload, 'morse') AS unknown_encoding,
         FROM_BYTES(damaged, 'utf8') AS damaged_utf8, FROM_BYTES(damaged, 'ascii') AS damaged_ascii,
         TO_BYTES(town, 'utf8') AS town_bytes, TO_BYTES('c0ffee', 'hex') AS from_hex, TO_BYTES('decaf', 'hex') AS odd_hex,
         ENCODE(town, 'ascii', 'hex') AS lossy, ENCODE('646f636b2037', 'hex', 'ascii') AS plain,
         ENCODE('X''7570''', 'hex', 'ascii') AS quoted, ENCODE('c5ba', 'hex', 'utf8') AS accented,
         ENCODE('0xdecaf', 'hex', 'base64') AS odd_with_prefix, ENCODE('decaf', 'hex', 'base64') AS odd_without
  FROM tags;
