CREATE STREAM coffees (card INT KEY, cups INT) WITH (kafka_topic='coffees', value_format='JSON');
CREATE TABLE stamps AS SELECT card, SUM(cups) AS stamps FROM coffees GROUP BY card;
CREATE TABLE rewards AS SELECT card, stamps / 5 AS free_cups FROM stamps WHERE stamps >= 5;
