CREATE SOURCE STREAM s (n INT) WITH (kafka_topic='in', value_format='json');
DROP STREAM s DELETE TOPIC;
