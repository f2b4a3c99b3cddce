CREATE STREAM gusts (turbine STRING KEY, knots DOUBLE) WITH (kafka_topic='gusts', value_format='JSON');
CREATE TABLE strongest AS
  SELECT turbine, WINDOWSTART AS opened, COUNT(*) AS gusts, TOPK(knots, 3) AS top, TOPKDISTINCT(knots, 3) AS levels
  FROM gusts WINDOW TUMBLING (SIZE 5 MINUTES) GROUP BY turbine EMIT CHANGES;
