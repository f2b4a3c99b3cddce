-- Great-circle distances on a sphere of 6,371 km or 3,959 miles. A null unit means kilometres; an unknown one gives NULL.
CREATE STREAM sightings (bird STRING KEY, lat DOUBLE, lon DOUBLE, wanted_in STRING)
  WITH (kafka_topic='sightings', value_format='JSON');
CREATE STREAM migrations AS
  SELECT bird, GEO_DISTANCE(55.62, -1.65, lat, lon) AS km_from_nest, GEO_DISTANCE(55.62, -1.65, lat, lon, wanted_in) AS reported
  FROM sightings;
