CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE visits AS SELECT *, COUNT(*) AS visits FROM hives GROUP BY hive;
