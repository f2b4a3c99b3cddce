CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE TABLE daily AS SELECT hive, MAX(frames) AS frames FROM hives WINDOW HOPPING (SIZE 2 DAYS, ADVANCE BY 1 DAY);
