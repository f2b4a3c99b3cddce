-- A half rounds toward positive infinity. Negative places round to tens and thousands.
CREATE STREAM survey (marker STRING KEY, elevation DOUBLE) WITH (kafka_topic='survey', value_format='JSON');
CREATE STREAM map_labels AS
  SELECT marker, ROUND(elevation, -3) AS band, ROUND(elevation, -1) AS contour, ROUND(elevation) AS metres,
         ROUND(elevation, 0) AS metres_double, ROUND(elevation, 2) AS centimetres, ROUND(elevation, 9) AS unchanged
  FROM survey;
