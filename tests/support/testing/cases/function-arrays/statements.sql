CREATE STREAM darts (leg INT KEY, throws ARRAY<INT>, tiebreak ARRAY<INT>, target INT) WITH (kafka_topic='darts', value_format='JSON');
CREATE STREAM leg_facts AS
  SELECT leg, ARRAY_LENGTH(throws) AS thrown, ARRAY_MAX(throws) AS best, ARRAY_MIN(throws) AS worst,
         ARRAY_CONTAINS(throws, 60) AS treble, ARRAY_CONTAINS(throws, target) AS hit_target,
         ARRAY_LENGTH(tiebreak) AS length_of_null, ARRAY_CONTAINS(tiebreak, 60) AS in_null,
         ARRAY_SORT(throws) AS rising, ARRAY_SORT(throws, 'DESC') AS falling, ARRAY_JOIN(throws, ' + ') AS chalked,
         SLICE(throws, 1, 2) AS opening, SLICE(throws, 4, NULL) AS closing, SLICE(throws, 5, 6) AS past_the_end
  FROM darts;
CREATE STREAM leg_sets AS
  SELECT leg, ARRAY_DISTINCT(throws) AS seen, ARRAY_REMOVE(throws, 20) AS no_twenties,
         ARRAY_UNION(throws, ARRAY[25, 60]) AS with_bull, ARRAY_INTERSECT(throws, ARRAY[5, 20, 25]) AS singles,
         ARRAY_EXCEPT(throws, ARRAY[5, 20]) AS others, ARRAY_CONCAT(throws, ARRAY[20]) AS one_more,
         ARRAY_CONCAT(throws, NULL) AS none_more
  FROM darts;
