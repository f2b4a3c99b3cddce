CREATE STREAM visits (pages INT, referrer STRING) WITH (kafka_topic='visits', value_format='JSON', window_type='SESSION');
