-- IN coerces nested literals too. It matches struct fields by name and reads a missing field as NULL.
CREATE STREAM bikes (frame STRING KEY, cogs ARRAY<BIGINT>, tyres MAP<STRING, BIGINT>, fit STRUCT<reach BIGINT, stack BIGINT>,
    bells ARRAY<INT>, lights MAP<STRING, INT>, saddle STRUCT<width INT>)
  WITH (kafka_topic='bikes', value_format='JSON');
CREATE STREAM stock_builds AS
  SELECT frame, cogs IN (ARRAY[34, 50], ARRAY[NULL, '42']) AS stock_cogs,
         tyres IN (MAP('front' := 28, 'rear' := 32), MAP('rear' := '40')) AS stock_tyres,
         fit NOT IN (STRUCT(stack := '560', reach := 380), STRUCT(reach := 400)) AS custom_fit
  FROM bikes;
CREATE STREAM accessories AS
  SELECT frame, bells = ARRAY[55, 80] AS both_bells, bells <> ARRAY[55, 80] AS other_bells,
         lights = MAP('rear' := 20) AS rear_only, lights IS DISTINCT FROM MAP('rear' := 20) AS other_lights,
         saddle = STRUCT(width := 143) AS narrow, saddle IS NOT DISTINCT FROM STRUCT(width := 143) AS surely_narrow
  FROM bikes;
