-- In COLLECT_MAP the newest value of a key wins.
CREATE STREAM harvests (orchard STRING KEY, crate_kg ARRAY<DOUBLE>, trees_left MAP<STRING, BIGINT>)
  WITH (kafka_topic='harvests', value_format='JSON');
CREATE TABLE season AS
  SELECT orchard, SUM_LIST(crate_kg) AS picked_kg, COLLECT_MAP(trees_left) AS trees_left
  FROM harvests GROUP BY orchard;
