-- Unnamed columns get generated names. The constant is the key and takes the first one.
CREATE STREAM turnstile_passes (entrance STRING KEY, ticket STRING) WITH (kafka_topic='turnstiles', value_format='JSON');
CREATE TABLE attendance AS SELECT 2031, COUNT(*) FROM turnstile_passes GROUP BY 2031;
