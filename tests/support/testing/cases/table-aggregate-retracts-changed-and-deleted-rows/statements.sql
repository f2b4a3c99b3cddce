-- A row that moves updates its old group first. An emptied group stays, with zeros.
-- A result has the latest timestamp that its group has seen.
CREATE TABLE pallets (label STRING PRIMARY KEY, aisle STRING, boxes BIGINT, tonnes DOUBLE, worth DECIMAL(8, 2))
  WITH (kafka_topic='pallets', value_format='JSON');
CREATE TABLE aisles AS
  SELECT aisle, COUNT(*) AS pallets, COUNT(boxes) AS counted, SUM(boxes) AS boxes, AVG(boxes) AS mean,
         SUM(tonnes) AS tonnes, SUM(worth) AS worth
  FROM pallets GROUP BY aisle;
