CREATE STREAM donations (appeal STRING KEY, pounds INT) WITH (kafka_topic='donations', value_format='JSON');
CREATE STREAM tins (appeal STRING KEY, pounds INT) WITH (kafka_topic='tins', value_format='DELIMITED');
CREATE STREAM online (appeal STRING KEY, pounds INT) WITH (kafka_topic='online', value_format='JSON');
INSERT INTO donations SELECT * FROM tins;
INSERT INTO donations SELECT * FROM online;
