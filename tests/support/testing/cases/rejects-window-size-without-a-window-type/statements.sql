CREATE STREAM visits (visitor STRING KEY, pages INT) WITH (kafka_topic='visits', value_format='JSON', window_size='20 minutes');
