-- Nulls are skipped unless the last argument is false.
CREATE STREAM gate_changes (flight STRING KEY, gate STRING) WITH (kafka_topic='gate-changes', value_format='JSON');
CREATE TABLE first_gates AS
  SELECT flight, EARLIEST_BY_OFFSET(gate) AS assigned, EARLIEST_BY_OFFSET(gate, false) AS announced,
         EARLIEST_BY_OFFSET(gate, 3, false) AS first_three
  FROM gate_changes GROUP BY flight;
CREATE TABLE last_gates AS
  SELECT flight, LATEST_BY_OFFSET(gate) AS assigned, LATEST_BY_OFFSET(gate, false) AS announced,
         LATEST_BY_OFFSET(gate, 2) AS last_two
  FROM gate_changes GROUP BY flight;
