CREATE STREAM inspections (boiler INT KEY, passed BOOLEAN) WITH (kafka_topic='inspections', value_format='JSON');
CREATE STREAM certified AS SELECT * FROM inspections WHERE passed;
CREATE STREAM samples (beach STRING, remark STRING, bacteria BIGINT, clarity DOUBLE)
  WITH (kafka_topic='water-samples', value_format='DELIMITED');
CREATE STREAM warnings AS SELECT remark FROM samples WHERE bacteria >= 500;
