CREATE STREAM catalogue (track INT KEY, title STRING, note STRING) WITH (kafka_topic='catalogue', value_format='JSON');
CREATE STREAM export WITH (value_format='DELIMITED') AS SELECT * FROM catalogue;
