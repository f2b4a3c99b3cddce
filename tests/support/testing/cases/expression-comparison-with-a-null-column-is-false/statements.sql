-- There is no three-valued logic: NOT of a comparison with a null column is true.
CREATE STREAM strays (chip STRING KEY, age INT, species STRING) WITH (kafka_topic='strays', value_format='JSON');
CREATE STREAM checks AS
  SELECT chip, age IS NULL AS age_unknown, species IS NOT NULL AS species_known, NULL IS NULL AS literal_null,
         age = 2 AS is_two, age <> 2 AS not_two, NOT (age = 2) AS negated, age BETWEEN 0 AND 3 AS young, age IN (2, 3) AS listed,
         age < 1 OR species = 'ferret' AS needs_cage, species LIKE 'fer%' AS prefix, species IN ('ferret', 'stoat') AS mustelid,
         species NOT IN ('dog') AS no_walks, species IS DISTINCT FROM NULL AS has_species, age IS NOT DISTINCT FROM NULL AS no_age
  FROM strays;
CREATE STREAM cards AS
  SELECT chip, age + 1 AS next_age, COALESCE(age, -1) AS age_or_code, IFNULL(species, 'unknown') AS species,
         NULLIF(species, 'ferret') AS unless_ferret, CASE WHEN age IS NULL THEN 'ask vet' ELSE 'on file' END AS age_note,
         CASE WHEN species = 'dog' THEN 2 END AS walks, CASE WHEN species = 'ferret' THEN 3 ELSE 0.5 END AS bowls,
         CASE WHEN species = 'ferret' THEN NULL ELSE 14 END AS kennel
  FROM strays;
