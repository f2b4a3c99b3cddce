CREATE STREAM routes (route STRING KEY, crag STRING, bolts INT, pitches ARRAY<BIGINT>, gear MAP<STRING, BIGINT>, dry BOOLEAN)
  WITH (kafka_topic='routes', value_format='JSON');
CREATE STREAM shuffled WITH (key_format='JSON') AS SELECT route, crag FROM routes PARTITION BY NULL;
