CREATE STREAM orders (id INT KEY, shop STRING, amount BIGINT) WITH (kafka_topic='orders', format='protobuf_nosr');
CREATE TABLE totals AS SELECT shop, SUM(amount) AS total FROM orders GROUP BY shop EMIT CHANGES;
