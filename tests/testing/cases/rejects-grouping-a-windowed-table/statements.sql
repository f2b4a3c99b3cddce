CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE weekly AS SELECT meadow, SUM(frames) AS frames FROM hives WINDOW TUMBLING (SIZE 7 DAYS) GROUP BY meadow;
CREATE TABLE overall AS SELECT meadow, SUM(frames) AS frames FROM weekly GROUP BY meadow;
