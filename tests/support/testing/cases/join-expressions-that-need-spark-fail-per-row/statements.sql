-- The first loan fails in the join key, and the second in SELECT.
CREATE STREAM loans (reader STRING KEY, taken BIGINT, due BIGINT) WITH (kafka_topic='loans', value_format='JSON');
CREATE TABLE years (id STRING PRIMARY KEY, motto STRING) WITH (kafka_topic='years', value_format='JSON');
CREATE STREAM lent AS
  SELECT id, INITCAP(motto) AS motto, FORMAT_TIMESTAMP(FROM_UNIXTIME(due), 'dd') AS due
  FROM loans JOIN years ON FORMAT_TIMESTAMP(FROM_UNIXTIME(taken), 'yyyy') = id;
