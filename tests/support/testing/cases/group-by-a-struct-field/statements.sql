-- Rows whose struct or field is null belong to no group. COUNT is not a reserved name.
CREATE STREAM letters (grams INT, address STRUCT<street STRING, postcode STRING>)
  WITH (kafka_topic='letters', value_format='JSON');
CREATE TABLE mailbags AS
  SELECT address->postcode AS postcode, COUNT(*) AS count, SUM(grams) AS grams FROM letters GROUP BY address->postcode;
