-- COLLECT_LIST keeps nulls and repeats. COLLECT_SET keeps the order of first appearance.
CREATE STREAM loans (branch STRING KEY, genre STRING, weeks INT, floor_no INT)
  WITH (kafka_topic='loans', value_format='JSON');
CREATE TABLE branch_activity AS
  SELECT branch, COLLECT_LIST(weeks) AS loan_weeks, COLLECT_SET(genre) AS genres,
         COUNT_DISTINCT(genre) AS genre_count, HISTOGRAM(genre) AS by_genre
  FROM loans GROUP BY branch EMIT CHANGES;
CREATE TABLE branch_floors AS
  SELECT branch, COLLECT_SET(floor_no) AS floors, COUNT_DISTINCT(floor_no) AS floor_count,
         HISTOGRAM(CAST(floor_no AS STRING)) AS by_floor, TOPK(floor_no, 1) AS highest,
         EARLIEST_BY_OFFSET(floor_no) first_floor, LATEST_BY_OFFSET(floor_no) last_floor
  FROM loans GROUP BY branch;
