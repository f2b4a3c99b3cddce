CREATE STREAM strikes (mast STRING KEY, kiloamps INT) WITH (kafka_topic='lightning', value_format='DELIMITED');
CREATE TABLE simultaneous AS SELECT ROWTIME AS instant, COUNT(*), MAX(kiloamps) FROM strikes GROUP BY ROWTIME;
