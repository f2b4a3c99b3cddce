CREATE STREAM laps (kart INT KEY, millis INT) WITH (kafka_topic='laps', value_format='JSON');
CREATE STREAM IF NOT EXISTS laps (kart INT KEY, millis STRING) WITH (kafka_topic='laps', value_format='JSON');
CREATE STREAM scoreboard AS SELECT * FROM laps;
CREATE STREAM IF NOT EXISTS scoreboard AS SELECT kart, millis / 1000 AS secs FROM laps;
