CREATE STREAM pollen (plant STRING, grains INT) WITH (kafka_topic='pollen', value_format='Toml');
