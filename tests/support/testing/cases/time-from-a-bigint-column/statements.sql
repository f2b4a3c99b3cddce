-- The column replaces the Kafka timestamp. A row without it is a dead letter.
CREATE STREAM buoy_uploads (buoy STRING KEY, measured_ms BIGINT, swell DOUBLE)
  WITH (kafka_topic='buoy-uploads', value_format='JSON', timestamp='measured_ms');
CREATE STREAM swells AS SELECT buoy, swell, ROWTIME AS row_ms FROM buoy_uploads;
