-- A limit keeps the first values. It applies to queries created while it is set.
CREATE STREAM door_swipes (badge INT KEY, door STRING) WITH (kafka_topic='door-swipes', value_format='JSON');
SET 'ksql.functions.collect_set.limit' = '2';
SET 'ksql.functions.collect_list.limit' = '3';
CREATE TABLE first_doors AS
  SELECT badge, COLLECT_SET(door) AS doors, COLLECT_LIST(door) AS route FROM door_swipes GROUP BY badge;
UNSET 'ksql.functions.collect_list.limit';
CREATE TABLE full_routes AS SELECT badge, COLLECT_LIST(door) AS route FROM door_swipes GROUP BY badge;
