CREATE STREAM syslog (severity INT, line STRING) WITH (kafka_topic='syslog', value_format='JSON');
CREATE STREAM log_lines AS SELECT line FROM syslog;
