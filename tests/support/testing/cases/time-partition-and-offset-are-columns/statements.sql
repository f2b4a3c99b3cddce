-- A record without a timestamp has time 0 in a test. The key need not be selected first.
CREATE STREAM edits (page STRING KEY, summary STRING) WITH (kafka_topic='edits', value_format='JSON');
CREATE STREAM audit_trail AS
  SELECT rowtime edited_at, ROWOFFSET revision, page, ROWPARTITION AS shard, summary FROM edits;
