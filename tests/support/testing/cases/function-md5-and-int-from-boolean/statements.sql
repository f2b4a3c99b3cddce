-- MD5 hashes the UTF-8 bytes of a string.
CREATE STREAM members (id INT KEY, mail STRING, active BOOLEAN) WITH (kafka_topic='members', value_format='JSON');
CREATE STREAM hashed AS SELECT id, MD5(mail) AS digest, INT_FROM_BOOLEAN(active) AS flag FROM members;
