CREATE STREAM signals (antenna STRING KEY, gain INT) WITH (kafka_topic='signals', value_format='JSON');
CREATE STREAM levels AS SELECT antenna, SQRT(gain) AS amplitude, ACOS(gain) AS phase, LN(gain) AS nepers FROM signals;
