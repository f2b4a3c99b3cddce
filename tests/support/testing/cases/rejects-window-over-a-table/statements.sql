CREATE TABLE members (card INT PRIMARY KEY, club STRING, dues INT, sports ARRAY<STRING>)
  WITH (kafka_topic='members', value_format='JSON');
CREATE TABLE daily_dues AS SELECT club, SUM(dues) AS owed FROM members WINDOW TUMBLING (SIZE 1 DAY) GROUP BY club;
