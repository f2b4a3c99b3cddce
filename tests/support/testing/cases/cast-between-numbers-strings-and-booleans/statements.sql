-- A value that does not fit the target type becomes NULL. DECIMAL rounds half up, INT truncates.
CREATE STREAM luggage (tag STRING KEY, pieces INT, kg DOUBLE, fee DECIMAL(5, 2), fragile BOOLEAN, belt STRING)
  WITH (kafka_topic='luggage', value_format='JSON');
CREATE STREAM as_text AS
  SELECT tag, CAST(pieces AS STRING) AS pieces, CAST(kg AS STRING) AS kg, CAST(fee AS STRING) AS fee,
         CAST(fragile AS STRING) AS fragile, CAST(25E11 AS STRING) AS large_double,
         CAST(ARRAY[pieces, 40] AS ARRAY<STRING>) AS each_element, CAST(ARRAY[pieces, 40] AS STRING) AS whole_array,
         CAST(MAP('hold' := pieces) AS STRING) AS whole_map,
         CAST(STRUCT(bags := pieces, `via` := 'OSL') AS STRING) AS whole_struct
  FROM luggage;
CREATE STREAM as_numbers AS
  SELECT tag, CAST(kg AS INT) AS whole_kg, CAST(fee AS INT) AS whole_fee, CAST(kg AS DECIMAL(4, 2)) AS exact_kg,
         CAST(pieces AS DECIMAL(3, 1)) AS exact_pieces, CAST(fee AS DECIMAL(3, 2)) AS too_narrow,
         CAST(belt AS INT) AS padded_text, CAST('22.8' AS INT) AS fraction_as_int, CAST('22.8' AS DOUBLE) AS fraction,
         CAST(tag AS BIGINT) AS not_a_number, CAST('0.625' AS DECIMAL(3, 2)) AS rounded, CAST(NULL AS INT) AS typed_null,
         CAST('true' AS BOOLEAN) AS true_text, CAST('unsure' AS BOOLEAN) AS other_text
  FROM luggage;
