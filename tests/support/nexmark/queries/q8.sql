-- Who opened an auction in the same ten seconds in which they registered?
CREATE STREAM q8 AS
  SELECT p.id, p.name, p.since AS since
  FROM (SELECT id, name, WINDOWSTART AS since, COUNT(*) AS times
        FROM persons WINDOW TUMBLING (SIZE 10 SECONDS) GROUP BY id, name EMIT FINAL) p
  JOIN (SELECT seller, WINDOWSTART AS since, COUNT(*) AS opened
        FROM auctions WINDOW TUMBLING (SIZE 10 SECONDS) GROUP BY seller EMIT FINAL) a
    WITHIN 10 SECONDS GRACE PERIOD 0 SECONDS ON p.id = a.seller;
