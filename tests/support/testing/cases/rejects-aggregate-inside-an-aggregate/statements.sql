CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE records_held AS SELECT meadow, MAX(SUM(frames)) AS most FROM hives GROUP BY meadow;
