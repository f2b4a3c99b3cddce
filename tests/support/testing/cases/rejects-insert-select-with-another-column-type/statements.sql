CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE STREAM jars (hive INT KEY, meadow BIGINT) WITH (kafka_topic='jars', value_format='JSON');
INSERT INTO jars SELECT hive, meadow FROM hives;
