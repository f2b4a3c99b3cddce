CREATE STREAM rates WITH (kafka_topic='rates', value_format='JSON');
