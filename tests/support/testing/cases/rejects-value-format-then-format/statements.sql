CREATE STREAM pollen (plant STRING, grains INT) WITH (value_format='DELIMITED', format='DELIMITED', kafka_topic='pollen');
