CREATE STREAM pizzas (ticket INT KEY, halves ARRAY<MAP<STRING, INT>>) WITH (kafka_topic='pizzas', value_format='JSON');
CREATE STREAM kitchen AS
  SELECT ticket, ARRAY_DISTINCT(halves) AS kinds, ARRAY_CONTAINS(halves, MAP('olive' := 6)) AS has_house,
         ARRAY_REMOVE(halves, MAP('olive' := 6)) AS not_house, ARRAY_EXCEPT(halves, ARRAY[MAP('olive' := 6)]) AS custom,
         ARRAY_INTERSECT(halves, ARRAY[MAP('olive' := 6)]) AS house, ARRAY_UNION(halves, ARRAY[MAP('olive' := 6)]) AS offered
  FROM pizzas;
