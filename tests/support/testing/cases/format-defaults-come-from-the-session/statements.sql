-- A format in WITH wins over the session's default.
SET 'ksql.persistence.default.format.key' = 'JSON';
SET 'ksql.persistence.default.format.value' = 'DELIMITED';
CREATE STREAM soil (bed STRUCT<house STRING, row_no INT> KEY, crop STRING, moisture INT) WITH (kafka_topic='soil');
CREATE STREAM vents (vent BIGINT KEY, opening INT) WITH (kafka_topic='vents', key_format='KAFKA', value_format='JSON');
UNSET 'ksql.persistence.default.format.value';
CREATE STREAM lamps (lamp STRING KEY, lux INT) WITH (kafka_topic='lamps', format='JSON');
CREATE STREAM to_water AS SELECT bed, crop FROM soil WHERE moisture < 30;
CREATE STREAM open_vents AS SELECT * FROM vents WHERE opening > 0;
CREATE STREAM dim_lamps AS SELECT * FROM lamps WHERE lux < 900;
