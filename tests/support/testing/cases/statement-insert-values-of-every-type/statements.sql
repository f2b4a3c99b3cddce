CREATE STREAM concerts (act STRING KEY, played DATE, doors TIME, announced TIMESTAMP, price DECIMAL(5, 2), rating DOUBLE,
    seats INT, barcode BYTES, encores ARRAY<STRING>, crew MAP<STRING, INT>, venue STRUCT<city STRING>)
  WITH (kafka_topic='concerts', value_format='JSON');
CREATE STREAM cloakroom (hall STRING KEY, peg INT KEY, owed INT, coat STRING) WITH (kafka_topic='cloakroom', format='DELIMITED');
INSERT INTO concerts VALUES ('brass band', '2024-09-14', '19:30', '2024-06-01T08:15:00', 27.5, 4, 850,
  'R0lHLTE0', ARRAY['march', 'waltz'], MAP('sound' := 2), STRUCT(city := 'Leeds'));
INSERT INTO concerts (seats, act) VALUES (-40, 'choir');
INSERT INTO cloakroom VALUES ('east', 112, -2, 'wool, grey');
CREATE STREAM programme AS SELECT * FROM concerts;
CREATE STREAM pegs AS SELECT * FROM cloakroom;
