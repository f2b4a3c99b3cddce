CREATE STREAM changes (id STRING KEY, __deleted STRING, `__op` STRING, __source_ts_ms BIGINT, meta STRUCT<__key INT>)
  WITH (kafka_topic='in', value_format='json', timestamp='__source_ts_ms');
CREATE STREAM live AS SELECT id, `__op`, meta->__key AS __typename, ROWTIME AS seen FROM changes WHERE __deleted = 'false';
