CREATE STREAM prices (article INT KEY, cents INT) WITH (kafka_topic='prices', value_format='JSON');
CREATE STREAM `shop.net-price` AS SELECT article, cents - 50 AS cents FROM prices;
CREATE STREAM `shop.net_price` AS SELECT article, cents / 100 AS euros FROM `shop.net-price`;
