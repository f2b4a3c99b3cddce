-- STDDEV_SAMPLE is the sample standard deviation. STDDEV_SAMP is its square.
CREATE STREAM loaves (oven INT KEY, grams BIGINT) WITH (kafka_topic='loaves', value_format='JSON');
CREATE TABLE oven_spread AS
  SELECT oven, STDDEV_SAMPLE(grams) AS deviation, STDDEV_SAMP(grams) AS variance FROM loaves GROUP BY oven;
