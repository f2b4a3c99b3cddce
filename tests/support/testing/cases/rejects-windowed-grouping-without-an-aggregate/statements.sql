CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE visited AS SELECT meadow, checked FROM hives WINDOW TUMBLING (SIZE 30 DAYS) GROUP BY meadow;
