-- AS_MAP pads missing values with NULL, drops extra ones and keeps the last value of a repeated key.
-- SPLIT_TO_MAP skips entries without a separator and ends a value at a second separator.
CREATE STREAM requests (request INT KEY, timers ARRAY<STRING>, millis ARRAY<INT>, cookie STRING)
  WITH (kafka_topic='requests', value_format='JSON');
CREATE STREAM parsed AS
  SELECT request, AS_MAP(timers, millis) AS timings, SPLIT_TO_MAP(cookie, '; ', '=') AS cookies,
         SPLIT_TO_MAP('eu.3|us.8', '|', '.') AS not_a_regex, SPLIT_TO_MAP(cookie, '', '=') AS empty_delimiter
  FROM requests;
