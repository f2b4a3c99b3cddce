CREATE STREAM routes (route STRING KEY, crag STRING, bolts INT, pitches ARRAY<BIGINT>, gear MAP<STRING, BIGINT>, dry BOOLEAN)
  WITH (kafka_topic='routes', value_format='JSON');
CREATE TABLE big_crags AS SELECT crag, SUM(bolts) AS bolts FROM routes WHERE SUM(bolts) > 200 GROUP BY crag;
