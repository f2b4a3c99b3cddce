-- 2.6 and 2.60 are one key.
CREATE STREAM stamp_sales (face DECIMAL(3, 2), sheets INT) WITH (kafka_topic='stamp-sales', format='JSON');
CREATE TABLE demand AS
  SELECT face, SUM(sheets) AS sheets FROM stamp_sales WINDOW HOPPING (SIZE 8 HOURS, ADVANCE BY 2 HOURS) GROUP BY face;
