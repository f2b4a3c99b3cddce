CREATE STREAM pollen (plant STRING, grains INT) WITH (kafka_topic='pollen', format='DELIMITED', value_format='JSON');
