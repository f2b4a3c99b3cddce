CREATE TABLE servers (host STRING PRIMARY KEY, rack STRING, kernel STRING) WITH (kafka_topic='servers', value_format='JSON');
CREATE TABLE rack_kernels AS SELECT rack, ATTR(kernel) AS kernel, COUNT(*) AS hosts FROM servers GROUP BY rack;
