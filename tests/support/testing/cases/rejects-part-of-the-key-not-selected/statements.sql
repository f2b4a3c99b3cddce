CREATE STREAM moves (game BIGINT KEY, ply INT KEY, square STRING) WITH (kafka_topic='moves', format='JSON');
CREATE STREAM squares AS SELECT ply, square FROM moves;
