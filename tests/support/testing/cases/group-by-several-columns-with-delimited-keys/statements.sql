CREATE STREAM toll_passes (plate STRING KEY, bridge STRING, axles INT) WITH (kafka_topic='tolls', format='DELIMITED');
CREATE TABLE road_wear AS
  SELECT bridge, axles, COUNT() AS lorries, COUNT() * axles AS axle_loads FROM toll_passes GROUP BY bridge, axles;
