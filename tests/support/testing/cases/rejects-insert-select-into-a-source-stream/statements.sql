CREATE SOURCE STREAM s (n INT) WITH (kafka_topic='in', value_format='json');
CREATE STREAM t (n INT) WITH (kafka_topic='t', value_format='json');
INSERT INTO s SELECT n FROM t;
