-- The size is not a multiple of the advance. At stream time 215 s, windows that end by 195 s are closed,
-- so the record of 170 s counts in [160, 260) and [120, 220) but not in [80, 180).
CREATE STREAM rainfall (gauge INT KEY, drops BIGINT) WITH (kafka_topic='rainfall', value_format='JSON');
CREATE TABLE showers AS
  SELECT gauge, SUM(drops) AS drops, (WINDOWEND - WINDOWSTART) / 1000 AS span_s
  FROM rainfall WINDOW HOPPING (SIZE 100 SECONDS, ADVANCE BY 40 SECONDS, GRACE PERIOD 20 SECOND) GROUP BY gauge;
