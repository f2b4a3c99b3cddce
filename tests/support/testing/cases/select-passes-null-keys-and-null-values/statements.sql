-- An expression without an alias gets a generated name.
CREATE STREAM egg_orders (farm STRING KEY, dozens BIGINT, grade STRING) WITH (kafka_topic='egg-orders', value_format='JSON');
CREATE STREAM packing AS SELECT farm, LCASE(grade), dozens * 12 AS eggs FROM egg_orders;
