-- The default affects only JSON values of one column, and only statements made while it is set.
SET 'ksql.persistence.wrap.single.values' = 'false';
CREATE STREAM pulses (watch STRING KEY, bpm INT) WITH (kafka_topic='pulses', value_format='JSON');
CREATE STREAM strides (watch STRING KEY, steps INT) WITH (kafka_topic='strides', value_format='DELIMITED');
CREATE TABLE peak_pulse AS SELECT watch, MAX(bpm) AS bpm FROM pulses GROUP BY watch;
CREATE STREAM racing AS SELECT * FROM pulses WHERE bpm > 150;
CREATE STREAM zones AS SELECT watch, bpm, bpm / 40 AS effort FROM pulses;
CREATE STREAM labelled WITH (wrap_single_value=true) AS SELECT * FROM pulses;
CREATE STREAM stride_copies AS SELECT * FROM strides;
UNSET 'ksql.persistence.wrap.single.values';
CREATE STREAM alarms AS SELECT * FROM racing;
