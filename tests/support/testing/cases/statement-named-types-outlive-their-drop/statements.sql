CREATE TYPE carats AS DECIMAL(6, 3);
CREATE TYPE gem AS STRUCT<mineral STRING, weight carats>;
CREATE TYPE IF NOT EXISTS carats AS BIGINT;
CREATE STREAM rings (ring INT KEY, centre gem, halo ARRAY<gem>) WITH (kafka_topic='rings', value_format='JSON');
DROP TYPE gem;
DROP TYPE IF EXISTS setting;
CREATE STREAM appraisals AS
  SELECT ring, centre->weight + halo[1]->weight AS weight, CAST(0.2504 AS Carats) AS tolerance FROM rings;
