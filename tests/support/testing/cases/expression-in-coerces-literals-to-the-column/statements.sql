-- Against a string, a literal number or boolean is its exact text. Against other types, a string is parsed.
CREATE STREAM settings (app STRING KEY, raw STRING, ratio DECIMAL(4, 2), enabled BOOLEAN)
  WITH (kafka_topic='settings', value_format='JSON');
CREATE STREAM recognised AS
  SELECT app, raw IN (true, 8080, 0.250, 'auto') AS known_raw, ratio IN (NULL, '0.75', 2) AS known_ratio,
         enabled IN (NULL, 'no') AS switched_off
  FROM settings;
