CREATE STREAM planks (width INT, depth INT, Width DOUBLE) WITH (kafka_topic='planks', value_format='JSON');
