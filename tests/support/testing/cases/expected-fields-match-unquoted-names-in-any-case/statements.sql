CREATE STREAM s (k STRING KEY, qty INT, place STRUCT<city STRING>) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o AS SELECT k, qty, place, ARRAY[place] AS places, qty AS `lower` FROM s;
