CREATE STREAM reviews (film STRING KEY, stars INT, verdict STRING) WITH (kafka_topic='reviews', value_format='JSON');
CREATE STREAM ratings AS SELECT film, stars FROM reviews;
CREATE OR REPLACE STREAM ratings AS SELECT film, stars, verdict FROM reviews;
