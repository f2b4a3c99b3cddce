-- Back quotes and double quotes are interchangeable. JSON fields still match in any case.
CREATE STREAM "labTests" (`vial` INT KEY, "pH" DOUBLE, `Sample Site` STRING, `#runs` INT, peaks ARRAY<INT>)
  WITH (kafka_topic='lab-tests', value_format='JSON');
CREATE STREAM `labReport` AS
  SELECT "vial", `pH` AS "acidity", 'from "' || "Sample Site" || '"' AS `siteNote`, `#runs` - 1 FROM `labTests`;
CREATE TABLE by_offset_from_neutral AS
  SELECT "pH" - 7 AS "offset", LATEST_BY_OFFSET(peaks) AS peaks FROM "labTests" GROUP BY "pH" - 7;
