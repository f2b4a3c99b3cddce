-- A null element has no second choice, so it halves the number of rows.
CREATE STREAM ad_views (advert INT KEY, facets ARRAY<STRING>) WITH (kafka_topic='ad-views', value_format='JSON');
CREATE STREAM rollups AS
  SELECT advert, CUBE_EXPLODE(facets) AS slice_of, EXPLODE(facets) FROM ad_views PARTITION BY advert;
