CREATE TABLE members (card INT PRIMARY KEY, club STRING, dues INT, sports ARRAY<STRING>)
  WITH (kafka_topic='members', value_format='JSON');
ALTER TABLE members ADD COLUMN dues BIGINT;
