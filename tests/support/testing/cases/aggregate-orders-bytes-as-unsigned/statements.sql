-- The versions are 0x0207, 0x0207, null, 0xE001 and 0x7F00. Their base64 text sorts differently.
CREATE STREAM boots (model STRING KEY, firmware BYTES) WITH (kafka_topic='boots', value_format='JSON');
CREATE TABLE newest_firmware AS
  SELECT model, MAX(firmware) AS newest, TOPK(firmware, 2) AS top_two, TOPKDISTINCT(firmware, 2) AS top_distinct
  FROM boots GROUP BY model;
