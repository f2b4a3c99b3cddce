CREATE STREAM regatta (boat STRING KEY, rowtime BIGINT) WITH (kafka_topic='regatta', value_format='JSON');
