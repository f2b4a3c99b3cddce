-- TRANSFORM is NULL if it makes a null or repeated key. AND skips its right side when the left is false.
CREATE STREAM sock_stock (shop INT KEY, socks MAP<STRING, INT>) WITH (kafka_topic='sock-stock', value_format='JSON');
CREATE STREAM sock_report AS
  SELECT shop, FILTER(socks, (colour, n) => colour <> 'grey' AND n % 2 = 1) AS odd_ones,
         TRANSFORM(socks, (colour, n) => colour, (colour, n) => -n) AS write_off,
         TRANSFORM(socks, (colour, n) => SUBSTRING(colour, 1, 2), (colour, n) => n / 2) AS pairs_by_code,
         TRANSFORM(socks, (colour, n) => NULLIF(colour, 'black'), (colour, n) => n) AS without_black
  FROM sock_stock;
