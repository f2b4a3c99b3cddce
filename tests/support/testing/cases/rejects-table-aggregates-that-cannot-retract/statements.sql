CREATE TABLE members (card INT PRIMARY KEY, club STRING, dues INT, sports ARRAY<STRING>)
  WITH (kafka_topic='members', value_format='JSON');
CREATE TABLE club_dues AS
  SELECT club, SUM(dues) AS owed, MAX(dues) AS highest, MIN(dues) AS lowest, LATEST_BY_OFFSET(dues) AS newest
  FROM members GROUP BY club;
