CREATE STREAM uploads (upload INT KEY, file_name STRING) WITH (kafka_topic='uploads', value_format='JSON');
CREATE STREAM sorted_files AS
  SELECT upload, file_name LIKE '%.mp_' AS media, file_name NOT LIKE 'tmp%' AS lasting,
         file_name LIKE '%^%.%' ESCAPE '^' AS ends_in_per_cent
  FROM uploads;
