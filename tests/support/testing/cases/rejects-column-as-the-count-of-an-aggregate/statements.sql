CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE history AS SELECT hive, LATEST_BY_OFFSET(honey_kg, frames) AS recent FROM hives GROUP BY hive;
