CREATE STREAM routes (route STRING KEY, crag STRING, bolts INT, pitches ARRAY<BIGINT>, gear MAP<STRING, BIGINT>, dry BOOLEAN)
  WITH (kafka_topic='routes', value_format='JSON');
CREATE TABLE rebolting AS SELECT route, crag, MAX(bolts) AS bolts FROM routes GROUP BY route, crag;
