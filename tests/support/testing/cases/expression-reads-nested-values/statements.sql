-- Arrays count from 1, or from -1 at the end. A missing element or key is NULL. Map keys keep their case.
CREATE STREAM trains (train STRING KEY, platforms ARRAY<INT>, delays MAP<STRING, INT>,
    engine STRUCT<class INT, maker STRUCT<country STRING>>, consist STRUCT<coaches ARRAY<STRUCT<fares MAP<STRING, DOUBLE>>>>)
  WITH (kafka_topic='trains', value_format='JSON');
CREATE STREAM board AS
  SELECT train, platforms[1] AS departs, platforms[-1] AS arrives, platforms[0] AS index_zero, platforms[4] AS past_the_end,
         delays['Basel'] AS late_in_basel, delays['Milan'] AS late_in_milan, engine->class AS class,
         engine->maker->country AS built_in, consist->coaches[2]->fares['Child'] AS child_fare, consist
  FROM trains;
CREATE STREAM engines AS SELECT train, engine->* FROM trains;
