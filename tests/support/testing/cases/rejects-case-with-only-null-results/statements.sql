CREATE STREAM hives (hive INT KEY, meadow STRING, frames INT, honey_kg DECIMAL(4, 1), swarming BOOLEAN, checked DATE)
  WITH (kafka_topic='hives', value_format='JSON');
CREATE STREAM advice AS SELECT hive, CASE WHEN swarming THEN NULL ELSE NULL END AS action_needed FROM hives;
