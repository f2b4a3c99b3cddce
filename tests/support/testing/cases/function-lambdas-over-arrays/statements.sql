-- Arithmetic on NULL or division by zero in a lambda makes the whole call NULL.
-- Comparisons, function calls and array constructors do not.
CREATE STREAM dives (diver INT KEY, depths ARRAY<INT>, air INT) WITH (kafka_topic='dives', value_format='JSON');
CREATE STREAM dive_log AS
  SELECT diver, TRANSFORM(depths, d => d * 3) AS feet, TRANSFORM(depths, d => air / d) AS air_per_metre,
         TRANSFORM(depths, d => ABS(d)) AS metres, FILTER(depths, d => d < -15) AS deep,
         TRANSFORM(depths, d => CASE WHEN d < -15 THEN air + d ELSE -1 END) AS reserve,
         TRANSFORM(depths, d => ARRAY[0, air + d]) AS ranges,
         TRANSFORM(ARRAY[depths], profile => TRANSFORM(profile, d => d - 1)) AS nested
  FROM dives;
CREATE STREAM dive_totals AS
  SELECT diver, REDUCE(depths, 100, (total, d) => total + d) AS total FROM dives WHERE diver <> 3;
