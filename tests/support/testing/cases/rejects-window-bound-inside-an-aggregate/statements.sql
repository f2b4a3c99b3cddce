CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE weekly AS
  SELECT meadow, MAX(WINDOWEND) AS week_end FROM hives WINDOW TUMBLING (SIZE 7 DAYS) GROUP BY meadow;
