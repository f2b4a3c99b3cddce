CREATE STREAM fridge (unit_no INT KEY, fahrenheit INT) WITH (kafka_topic='fridge', value_format='JSON');
DROP STREAM fridge;
CREATE STREAM fridge (unit_no INT KEY, celsius DOUBLE) WITH (kafka_topic='fridge', value_format='JSON');
CREATE STREAM fridge_log AS SELECT * FROM fridge;
