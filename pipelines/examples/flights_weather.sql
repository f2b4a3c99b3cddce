-- Flights that left New York City in 2013, joined with their airline and the weather at their airport in their hour.
-- The data are the flights, airlines and weather tables of nycflights13.

CREATE STREAM flights (carrier STRING, origin STRING, dep_delay INT, time_hour STRING)
  WITH (kafka_topic='flights', value_format='json',
        timestamp='time_hour', timestamp_format='yyyy-MM-dd''T''HH:mm:ssX');

-- A stream sees a table as of its own time, so these records need Kafka timestamps before 2013.
CREATE TABLE airlines (carrier STRING PRIMARY KEY, name STRING)
  WITH (kafka_topic='airlines', value_format='json');

CREATE TABLE weather (origin STRING PRIMARY KEY, time_hour STRING PRIMARY KEY, visib DOUBLE)
  WITH (kafka_topic='weather', format='json',
        timestamp='time_hour', timestamp_format='yyyy-MM-dd''T''HH:mm:ssX');

-- Three stages: by carrier, by airport and hour, and by the group's key. No topic has to be partitioned in any way.
CREATE TABLE delays_by_visibility WITH (key_format='json') AS
  SELECT name, visibility, COUNT(*) AS flights, SUM(dep_delay) AS total_delay
  FROM (
    SELECT a.name, f.dep_delay,
           CASE WHEN w.visib IS NULL THEN 'unknown' WHEN w.visib < 3 THEN 'poor' ELSE 'good' END AS visibility
    FROM flights f
    JOIN airlines a ON f.carrier = a.carrier
    LEFT JOIN weather w ON f.origin = w.origin AND f.time_hour = w.time_hour
  )
  GROUP BY name, visibility;
