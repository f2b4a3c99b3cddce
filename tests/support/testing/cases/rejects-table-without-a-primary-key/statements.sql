CREATE TABLE currencies (code STRING, digits INT) WITH (kafka_topic='currencies', value_format='JSON');
