CREATE STREAM fuel_sales (pump INT KEY, litres DECIMAL(9, 2), price DECIMAL(4, 3)) WITH (kafka_topic='fuel-sales', value_format='JSON');
CREATE STREAM receipts AS
  SELECT pump, litres * price AS product, price / litres AS quotient, litres + price AS added, price - litres AS subtracted,
         litres % 5 AS remainder, litres = 37.5 AS same_number, litres > 37 AS above_int, litres < price AS below_price,
         CAST(price AS DOUBLE) AS approximate
  FROM fuel_sales;
