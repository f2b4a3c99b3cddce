CREATE STREAM routes (route STRING KEY, crag STRING, bolts INT, pitches ARRAY<BIGINT>, gear MAP<STRING, BIGINT>, dry BOOLEAN)
  WITH (kafka_topic='routes', value_format='JSON');
CREATE STREAM long_routes AS SELECT route, pitches >= pitches AS longer FROM routes;
