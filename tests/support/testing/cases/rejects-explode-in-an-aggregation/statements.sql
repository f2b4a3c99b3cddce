CREATE STREAM routes (route STRING KEY, crag STRING, bolts INT, pitches ARRAY<BIGINT>, gear MAP<STRING, BIGINT>, dry BOOLEAN)
  WITH (kafka_topic='routes', value_format='JSON');
CREATE TABLE crag_pitches AS SELECT crag, EXPLODE(pitches) AS metres, SUM(bolts) AS bolts FROM routes GROUP BY crag;
