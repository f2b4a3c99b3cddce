CREATE STREAM playlists (title STRING, tracks ARRAY<STRING>) WITH (kafka_topic='playlists', value_format='DELIMITED');
