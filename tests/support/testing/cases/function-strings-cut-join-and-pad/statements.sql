-- CONCAT and CONCAT_WS skip null arguments.
CREATE STREAM seeds (packet STRING KEY, plant STRING, variety STRING, note STRING) WITH (kafka_topic='seeds', value_format='JSON');
CREATE STREAM seed_labels AS
  SELECT packet, UCASE(plant) AS upper_case, LCASE(plant) AS lower_case, INITCAP(plant) AS title_case, LEN(plant) AS letters,
         SUBSTRING(plant, 8) AS from_eighth, SUBSTRING(plant, 2, 3) AS middle, SUBSTRING(plant, -4, 2) AS near_end,
         LEFT(plant, 3) AS head, RIGHT(plant, 3) AS tail, REVERSE(packet) AS mirrored, TRIM(note) AS note,
         CONCAT(packet, ': ', plant) AS heading, CONCAT(variety, packet) AS with_null, CONCAT_WS('/', packet, variety, plant) AS path,
         plant + 's' AS plural, REPLACE(plant, 'n', 'nn') AS replaced, TRANSLATE(packet, 'S7', 'Z1') AS recoded,
         LPAD(packet, 8, '.:') AS padded_left, RPAD(packet, 8, '.:') AS padded_right
  FROM seeds;
