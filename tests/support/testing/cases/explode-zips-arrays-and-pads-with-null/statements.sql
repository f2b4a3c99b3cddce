-- Empty or null arrays, null values and filtered rows give no row.
CREATE STREAM recipes (recipe STRING KEY, ingredients ARRAY<STRING>, grams ARRAY<INT>, portions INT)
  WITH (kafka_topic='recipes', value_format='JSON');
CREATE STREAM shopping AS
  SELECT recipe, EXPLODE(ingredients) AS ingredient, EXPLODE(grams) * 2 AS doubled, portions * 2 AS portions
  FROM recipes WHERE portions < 10;
