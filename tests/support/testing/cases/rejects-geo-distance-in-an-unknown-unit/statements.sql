CREATE STREAM yachts (sail INT KEY, lat DOUBLE, lon DOUBLE) WITH (kafka_topic='yachts', value_format='JSON');
CREATE STREAM to_finish AS SELECT sail, GEO_DISTANCE(lat, lon, 50.76, -1.3, 'cables') AS remaining FROM yachts;
