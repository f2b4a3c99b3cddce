CREATE STREAM access_log (path STRING, status INT)
  WITH (kafka_topic='access-log', value_format='DELIMITED', value_delimiter=' ');
