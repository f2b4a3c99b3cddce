CREATE STREAM ratings (film STRING, stars INT) WITH (kafka_topic='ratings', value_delimiter=';', value_format='JSON');
