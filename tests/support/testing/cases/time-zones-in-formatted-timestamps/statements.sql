-- The broadcasts are at 18:45 UTC on 20 January and 20 July 2024. Quoted letters are literal text.
CREATE STREAM broadcasts (show_name STRING KEY, airs TIMESTAMP) WITH (kafka_topic='broadcasts', value_format='JSON');
CREATE STREAM listings AS
  SELECT show_name,
         FORMAT_TIMESTAMP(airs, 'd/M HH:mm zz', 'America/Chicago') AS chicago,
         FORMAT_TIMESTAMP(airs, 'VV ''Zone'' XXX ''x'' HH:mm', 'Europe/Athens') AS athens,
         FORMAT_TIMESTAMP(airs, 'Z/xx/X HH:mm', 'Asia/Kathmandu') AS kathmandu,
         FORMAT_TIMESTAMP(airs, 'x/X', 'UTC') AS zero_offset,
         FORMAT_TIMESTAMP(airs, 'HHmmXXX') AS default_zone,
         TIMESTAMPTOSTRING(UNIX_TIMESTAMP(airs), 'HH zzz', 'Europe/Lisbon') AS lisbon
  FROM broadcasts;
