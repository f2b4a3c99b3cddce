-- A row with a null in any grouping column belongs to no group. SELECT * is allowed if every column is grouped.
CREATE STREAM crossings (vessel STRING KEY, port STRING, berth BIGINT) WITH (kafka_topic='crossings', format='JSON');
CREATE TABLE berth_use AS SELECT port, berth, COUNT() AS arrivals FROM crossings GROUP BY (port, berth);
CREATE TABLE habits AS SELECT *, COUNT(*) AS arrivals FROM crossings GROUP BY vessel, port, berth;
