CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE rounds WITH (key_format='JSON') AS SELECT MAX(frames) AS frames FROM hives GROUP BY checked, meadow, swarming;
