-- The prefix applies to output topics that WITH does not name.
CREATE STREAM builds (repo STRING KEY, green BOOLEAN) WITH (kafka_topic='builds', value_format='JSON');
SET 'ksql.output.topic.name.prefix' = 'staging.';
CREATE STREAM archived WITH (kafka_topic='build-archive') AS SELECT * FROM builds;
CREATE STREAM broken AS SELECT * FROM builds WHERE NOT green;
UNSET 'ksql.output.topic.name.prefix';
CREATE STREAM pages AS SELECT * FROM broken;
