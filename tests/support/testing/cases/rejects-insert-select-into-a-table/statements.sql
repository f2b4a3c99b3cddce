CREATE TABLE members (card INT PRIMARY KEY, club STRING, dues INT, sports ARRAY<STRING>)
  WITH (kafka_topic='members', value_format='JSON');
CREATE STREAM applications (card INT KEY, club STRING, dues INT, sports ARRAY<STRING>)
  WITH (kafka_topic='applications', value_format='JSON');
INSERT INTO members SELECT * FROM applications;
