CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE harvest AS SELECT meadow, SUM(honey_kg) AS kg FROM hives GROUP BY meadow EMIT FINAL;
