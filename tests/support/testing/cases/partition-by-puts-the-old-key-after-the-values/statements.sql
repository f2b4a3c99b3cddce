CREATE STREAM containers (serial BIGINT KEY, celsius INT, ship STRING, cargo STRING)
  WITH (kafka_topic='containers', value_format='DELIMITED');
CREATE STREAM by_ship AS SELECT * FROM containers PARTITION BY ship;
CREATE STREAM by_scan_time AS SELECT * FROM containers PARTITION BY ROWTIME;
