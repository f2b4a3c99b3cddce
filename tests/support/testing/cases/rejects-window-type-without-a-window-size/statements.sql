CREATE TABLE peaks (feeder STRING PRIMARY KEY, amps INT) WITH (kafka_topic='peaks', value_format='JSON', window_type='HOPPING');
