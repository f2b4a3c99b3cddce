CREATE STREAM routes (route STRING KEY, crag STRING, bolts INT, pitches ARRAY<BIGINT>, gear MAP<STRING, BIGINT>, dry BOOLEAN)
  WITH (kafka_topic='routes', value_format='JSON');
CREATE STREAM dry_routes AS SELECT * FROM routes WHERE dry;
ALTER STREAM dry_routes ADD COLUMN grade STRING;
