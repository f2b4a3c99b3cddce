-- A string literal among numbers is read as a number. A null map key is written as "null".
CREATE STREAM tents (model STRING KEY, sleeps INT, colour STRING) WITH (kafka_topic='tents', value_format='JSON');
CREATE STREAM tent_pages AS
  SELECT model, ARRAY[190, 210, 240] AS lengths, ARRAY[NULL, model] AS aliases, ARRAY[sleeps, '15e2', NULL, 8] AS mixed,
         MAP('pegs' := 12, 'poles' := sleeps) AS parts, MAP(colour := sleeps) AS by_colour,
         STRUCT(berths := sleeps, seasons := ARRAY['summer']) AS summary,
         CASE WHEN sleeps > 2 THEN '45' ELSE 30 END AS pitch_fee
  FROM tents;
