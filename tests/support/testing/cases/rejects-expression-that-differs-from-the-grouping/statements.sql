CREATE STREAM routes (route STRING KEY, crag STRING, bolts INT, pitches ARRAY<BIGINT>, gear MAP<STRING, BIGINT>, dry BOOLEAN)
  WITH (kafka_topic='routes', value_format='JSON');
CREATE TABLE by_length AS SELECT bolts / 5 AS bucket, COUNT(*) AS routes FROM routes GROUP BY bolts / 10;
