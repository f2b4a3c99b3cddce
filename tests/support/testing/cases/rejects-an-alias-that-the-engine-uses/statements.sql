CREATE STREAM s (n INT) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o AS SELECT n AS __error FROM s;
