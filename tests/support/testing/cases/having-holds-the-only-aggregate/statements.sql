CREATE STREAM checkins (court STRING, racket STRING) WITH (kafka_topic='checkins', value_format='JSON');
CREATE TABLE waiting_for_a_partner AS
  SELECT court, UCASE(court) AS sign_text FROM checkins GROUP BY court HAVING COUNT(racket) % 2 = 1;
