-- A DECIMAL is written with its full scale, a DATE as days and a TIMESTAMP as milliseconds.
CREATE STREAM permits (permit STRING KEY, street STRING, fee DECIMAL(6, 3), expires DATE, resident BOOLEAN, sold TIMESTAMP)
  WITH (kafka_topic='permits', value_format='DELIMITED');
CREATE STREAM permit_copies AS SELECT * FROM permits;
CREATE STREAM wardens (badge INT KEY, beat STRING, shift STRING)
  WITH (kafka_topic='wardens', value_format='DELIMITED', value_delimiter='TAB');
CREATE STREAM roster WITH (value_delimiter=';') AS SELECT * FROM wardens;
