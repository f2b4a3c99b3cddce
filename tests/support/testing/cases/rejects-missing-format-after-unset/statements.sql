SET 'ksql.persistence.default.format.value' = 'DELIMITED';
CREATE STREAM snowfall (resort STRING KEY, cm INT) WITH (kafka_topic='snowfall');
UNSET 'ksql.persistence.default.format.value';
CREATE STREAM lifts (resort STRING KEY, running INT) WITH (kafka_topic='lifts');
