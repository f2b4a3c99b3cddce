CREATE STREAM traffic (junction STRING KEY, cars INT)
  WITH (kafka_topic='traffic', value_format='JSON', window_type='TUMBLING', window_size='15 minutes');
INSERT INTO traffic (junction, cars) VALUES ('ring road', 212);
