-- How to read the topic. This statement starts nothing.
CREATE STREAM orders (shop STRING, item STRING, quantity BIGINT, cents BIGINT)
  WITH (kafka_topic = 'orders', value_format = 'json');

-- A stateful query: one row per shop, updated as orders arrive.
CREATE TABLE totals AS
  SELECT shop, COUNT(*) AS orders, SUM(cents) AS cents
  FROM orders
  GROUP BY shop
  EMIT CHANGES;

-- A stateless query: a filtered copy of the stream.
CREATE STREAM bulk AS
  SELECT shop, item, quantity
  FROM orders
  WHERE quantity >= 10
  EMIT CHANGES;
