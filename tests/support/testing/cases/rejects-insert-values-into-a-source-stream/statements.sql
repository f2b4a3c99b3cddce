CREATE SOURCE STREAM s (n INT) WITH (kafka_topic='in', value_format='json');
INSERT INTO s VALUES (1);
