CREATE STREAM till (drawer VARCHAR KEY, cents INT, reason VARCHAR) WITH (kafka_topic='till', value_format='JSON');
CREATE TABLE cash AS SELECT drawer, SUM(cents) AS cents FROM till GROUP BY drawer EMIT CHANGES;
INSERT INTO till (ROWTIME, drawer, cents, reason) VALUES (28800000, 'front', 15000, 'float');
INSERT INTO till (drawer, cents, ROWTIME) VALUES ('front', -2000, 28860000);
