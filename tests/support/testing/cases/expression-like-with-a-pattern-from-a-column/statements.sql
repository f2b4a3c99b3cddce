-- Without ESCAPE no character escapes, not even a backslash.
CREATE STREAM ignore_rules (rule_no INT KEY, path STRING, glob STRING) WITH (kafka_topic='ignore-rules', value_format='JSON');
CREATE STREAM rule_hits AS
  SELECT rule_no, path LIKE glob ESCAPE '~' AS with_escape, path LIKE glob AS without_escape FROM ignore_rules;
