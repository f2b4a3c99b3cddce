CREATE STREAM mazes (maze INT KEY, grid ARRAY<ARRAY<BOOLEAN>>) WITH (kafka_topic='mazes', value_format='JSON');
CREATE STREAM cells AS SELECT maze, EXPLODE(EXPLODE(grid)) AS wall FROM mazes;
