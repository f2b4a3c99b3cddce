-- A null is an empty line. An empty string is a pair of quotes.
CREATE STREAM lift_stops (lift STRING KEY, storey INT, sign_text STRING) WITH (kafka_topic='lift-stops', value_format='JSON');
CREATE STREAM storeys WITH (value_format='DELIMITED') AS SELECT lift, storey FROM lift_stops;
CREATE STREAM signs WITH (value_format='DELIMITED') AS SELECT lift, sign_text FROM lift_stops;
