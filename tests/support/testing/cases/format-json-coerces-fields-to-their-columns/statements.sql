-- Field names match in any case. A record that cannot be coerced is a dead letter, and the next one is read.
CREATE STREAM signups (form STRING KEY, age INT, phone BIGINT, height DOUBLE, consent BOOLEAN, extras STRING, answers ARRAY<STRING>)
  WITH (kafka_topic='signups', value_format='JSON');
CREATE STREAM cleaned AS SELECT * FROM signups;
