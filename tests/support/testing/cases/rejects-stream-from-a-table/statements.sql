CREATE TABLE members (card INT PRIMARY KEY, club STRING, dues INT, sports ARRAY<STRING>)
  WITH (kafka_topic='members', value_format='JSON');
CREATE STREAM debtors AS SELECT card, dues FROM members WHERE dues > 0;
