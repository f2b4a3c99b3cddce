CREATE TABLE payroll (team STRING PRIMARY KEY, cents BIGINT)
  WITH (kafka_topic='payroll', value_format='JSON', window_type='TUMBLING', window_size='1 fortnight');
