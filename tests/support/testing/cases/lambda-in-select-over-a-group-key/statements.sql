CREATE STREAM s (k STRING KEY, n INT) WITH (kafka_topic='in', value_format='json');
CREATE TABLE o AS SELECT k, TRANSFORM(ARRAY[k, 'z'], x => UCASE(x)) AS names, COUNT(*) AS c FROM s GROUP BY k;
