-- A filtered or deleted row becomes a tombstone. A record without a key is not a row.
CREATE TABLE tanks (tank STRING PRIMARY KEY, litres BIGINT, fuel STRING) WITH (kafka_topic='tanks', value_format='JSON');
CREATE TABLE running_low AS SELECT tank, 5000 - litres AS to_fill FROM tanks WHERE litres < 1000;
CREATE TABLE deliveries AS SELECT tank, to_fill / 200 AS drums FROM running_low;
