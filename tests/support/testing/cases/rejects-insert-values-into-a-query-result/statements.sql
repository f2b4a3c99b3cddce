CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE yields AS SELECT meadow, SUM(frames) AS frames FROM hives GROUP BY meadow;
INSERT INTO yields (meadow, frames) VALUES ('clover', 30);
