-- The second query keeps the key and the window, also in its tombstones.
CREATE STREAM grid_flow (house INT KEY, kwh INT) WITH (kafka_topic='grid-flow', value_format='JSON');
CREATE TABLE daily AS SELECT house, SUM(kwh) AS kwh FROM grid_flow WINDOW TUMBLING (SIZE 1 DAY) GROUP BY house;
CREATE TABLE exporters AS SELECT house, -kwh AS surplus, WINDOWSTART AS midnight FROM daily WHERE kwh < 0;
