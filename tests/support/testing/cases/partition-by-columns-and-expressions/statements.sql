-- A column that becomes the key leaves the value. A column used in a key expression stays.
CREATE STREAM wines (bottle INT KEY, grape STRING, vintage BIGINT) WITH (kafka_topic='wines', format='JSON');
CREATE STREAM by_grape_and_year AS SELECT * FROM wines PARTITION BY grape, vintage;
CREATE STREAM by_decade AS SELECT * FROM wines PARTITION BY vintage / 10 * 10;
CREATE STREAM key_in_value AS SELECT * FROM wines PARTITION BY AS_VALUE(bottle);
