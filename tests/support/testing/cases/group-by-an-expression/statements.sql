-- SELECT may compute with the grouping expression and with aggregates.
CREATE STREAM minibar_sales (room INT, bottles BIGINT, litres DOUBLE) WITH (kafka_topic='minibar', value_format='JSON');
CREATE TABLE restocking AS
  SELECT room / 100 AS storey, room / 100 - 1 AS stairs, SUM(bottles) * 25 AS deposit_cents, MAX(litres) AS largest
  FROM minibar_sales GROUP BY room / 100;
