CREATE STREAM ratings (film STRING, stars INT) WITH (kafka_topic='ratings', value_format='DELIMITED', value_delimiter='::');
