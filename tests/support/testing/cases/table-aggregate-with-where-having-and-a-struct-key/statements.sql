-- A row that stops matching WHERE is retracted like a deleted one.
CREATE TABLE bookings (ref STRING PRIMARY KEY, tour STRUCT<week INT, stops ARRAY<STRING>>, seats INT)
  WITH (kafka_topic='bookings', value_format='JSON');
CREATE TABLE viable_tours WITH (key_format='JSON') AS
  SELECT tour, AS_VALUE(tour) AS details, COLLECT_LIST(seats) AS parties
  FROM bookings WHERE seats > 0 GROUP BY tour HAVING SUM(seats) >= 6;
CREATE TABLE party_sizes WITH (key_format='JSON') AS
  SELECT UCASE(tour->stops[1]) AS origin, HISTOGRAM(CAST(seats AS STRING)) AS sizes, STDDEV_SAMP(seats) AS variance
  FROM bookings GROUP BY UCASE(tour->stops[1]);
