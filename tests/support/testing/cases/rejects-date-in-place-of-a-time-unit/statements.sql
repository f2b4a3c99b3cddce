CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE STREAM next_visits AS SELECT hive, DATEADD(checked, 9, checked) AS due FROM hives;
