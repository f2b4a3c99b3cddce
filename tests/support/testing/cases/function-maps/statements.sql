CREATE STREAM ballots (ward STRING KEY, votes MAP<STRING, INT>) WITH (kafka_topic='ballots', value_format='JSON');
CREATE STREAM tallies AS
  SELECT ward, MAP_KEYS(votes) AS choices, MAP_VALUES(votes) AS counts, ENTRIES(votes, true) AS sorted_rows,
         MAP_UNION(votes, MAP('tram' := 415, 'spoilt' := 3)) AS recounted,
         FILTER(votes, (choice, n) => n > 300) AS popular, REDUCE(votes, 0, (total, choice, n) => total + n) AS turnout,
         TRANSFORM(votes, (choice, n) => UCASE(choice), (choice, n) => n / 100) AS hundreds,
         TRANSFORM(votes, (choice, n) => UCASE(choice), (choice, n) => CONCAT(choice, ' line')) AS sees_the_old_key
  FROM ballots;
