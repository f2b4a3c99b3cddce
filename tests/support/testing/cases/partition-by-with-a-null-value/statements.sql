-- A key computed from the old key survives. A key computed from the value is null, even for IS NULL.
CREATE STREAM repairs (ticket BIGINT KEY, mechanic STRING, fault STRING) WITH (kafka_topic='repairs', value_format='JSON');
CREATE STREAM by_bay AS SELECT ticket % 4 AS bay, fault FROM repairs PARTITION BY ticket % 4;
CREATE STREAM by_unassigned WITH (key_format='JSON') AS SELECT * FROM repairs PARTITION BY (mechanic IS NULL);
