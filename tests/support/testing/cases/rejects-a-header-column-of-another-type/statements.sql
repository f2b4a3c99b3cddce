CREATE STREAM s (n INT, h STRING HEADER('h')) WITH (kafka_topic='in', value_format='json');
