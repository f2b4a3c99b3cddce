CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE STREAM jars AS SELECT hive, TO_POUNDS(honey_kg) AS lb FROM hives;
