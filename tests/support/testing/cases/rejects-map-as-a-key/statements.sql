CREATE STREAM gauges (labels MAP<STRING, STRING> KEY, reading DOUBLE) WITH (kafka_topic='gauges', format='JSON');
