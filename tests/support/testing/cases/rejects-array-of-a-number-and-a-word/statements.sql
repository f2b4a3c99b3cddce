CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE STREAM plans AS SELECT hive, ARRAY[10, 12, 'a dozen'] AS frame_options FROM hives;
