-- CORRELATION uses rows that have both values and is NaN until it is defined.
CREATE STREAM kiosk_days (kiosk STRING KEY, celsius DOUBLE, soups DOUBLE)
  WITH (kafka_topic='kiosk-days', value_format='JSON');
CREATE TABLE weather_effect AS
  SELECT kiosk, CORRELATION(celsius, soups) AS effect, TOPK(celsius, soups, 2) AS warmest
  FROM kiosk_days GROUP BY kiosk;
