-- Stream time is shared by all keys of a task: the bakery's record closes the florist's window.
CREATE STREAM footfall (shop STRING KEY, people INT) WITH (kafka_topic='footfall', value_format='JSON');
CREATE TABLE per_minute AS
  SELECT shop, SUM(people) AS people
  FROM footfall WINDOW TUMBLING (SIZE 1 MINUTE, GRACE PERIOD 0 MINUTES) GROUP BY shop;
