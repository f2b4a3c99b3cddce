-- A session key holds both bounds. In WHERE a bound can be compared with a time string.
CREATE STREAM charges (socket_no INT KEY, watt_hours INT)
  WITH (kafka_topic='charges', value_format='DELIMITED', window_type='SESSION');
CREATE STREAM long_stays AS
  SELECT socket_no, watt_hours, (WINDOWEND - WINDOWSTART) / 60000 AS stay FROM charges
  WHERE WINDOWEND - WINDOWSTART > 4 * 3600000;
CREATE STREAM night_tariff AS
  SELECT * FROM charges WHERE WINDOWEND < '2024-11-06T06:00:00.000+0100' AND '2024-11-05T22:00+0100' <= WINDOWSTART;
