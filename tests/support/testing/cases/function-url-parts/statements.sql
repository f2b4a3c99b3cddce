CREATE STREAM referrals (visit INT KEY, link STRING) WITH (kafka_topic='referrals', value_format='JSON');
CREATE STREAM link_parts AS
  SELECT visit, URL_EXTRACT_PROTOCOL(link) AS scheme, URL_EXTRACT_HOST(link) AS host, URL_EXTRACT_PORT(link) AS port,
         URL_EXTRACT_PATH(link) AS path, URL_EXTRACT_QUERY(link) AS query_text, URL_EXTRACT_FRAGMENT(link) AS anchor,
         URL_EXTRACT_PARAMETER(link, 'dish') AS dish, URL_EXTRACT_PARAMETER(link, 'coupon') AS coupon
  FROM referrals WHERE visit = 1;
CREATE STREAM link_hosts AS
  SELECT visit, URL_EXTRACT_HOST(link) AS host, URL_EXTRACT_PORT(link) AS port,
         URL_ENCODE_PARAM('fish & chips') AS encoded, URL_DECODE_PARAM('mushy%20peas') AS decoded
  FROM referrals WHERE visit > 1;
