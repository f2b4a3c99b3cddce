-- CONVERT_TZ of a TIME wraps around midnight. PARSE_DATE gives NULL unless the text is a date at midnight.
CREATE STREAM webinars (topic_name STRING KEY, starts TIME, announced STRING, closes DATE)
  WITH (kafka_topic='webinars', value_format='JSON');
CREATE STREAM invitations AS
  SELECT topic_name, CONVERT_TZ(starts, '-0400', '+0900') AS in_seoul, LEAST(starts, '12:00:00') AS by_noon,
         PARSE_DATE(announced, 'dd/MM/yyyy HH:mm') AS announced, GREATEST(NULL, '2025-05-01', closes) AS closes,
         DATEADD(DAYS, 2, '2025-12-30') AS archived, FORMAT_DATE('2025-05-01', 'd.M.yy') AS term_start
  FROM webinars;
