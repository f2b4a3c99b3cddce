CREATE STREAM traffic (junction STRING KEY, cars INT)
  WITH (kafka_topic='traffic', value_format='JSON', window_type='TUMBLING', window_size='15 minutes');
CREATE STREAM census (junction STRING KEY, cars INT) WITH (kafka_topic='census', value_format='JSON');
INSERT INTO census SELECT * FROM traffic;
