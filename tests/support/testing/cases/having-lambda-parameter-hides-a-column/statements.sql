CREATE STREAM s (k STRING KEY, n INT) WITH (kafka_topic='in', value_format='json');
CREATE TABLE o AS SELECT k, COUNT(*) AS c FROM s GROUP BY k
  HAVING ARRAY_LENGTH(FILTER(COLLECT_LIST(n), k => k > 2)) > 0 AND REDUCE(COLLECT_LIST(n), 0, (total, n) => total + n) > 5;
