CREATE STREAM fences (field_no INT KEY, outline polygon) WITH (kafka_topic='fences', value_format='JSON');
