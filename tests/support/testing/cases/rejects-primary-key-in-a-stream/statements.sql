CREATE STREAM rates (code STRING PRIMARY KEY, rate DOUBLE) WITH (kafka_topic='rates', value_format='JSON');
