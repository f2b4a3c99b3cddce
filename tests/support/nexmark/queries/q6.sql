-- Each seller's average winning price, over the ten auctions that close last.
CREATE TABLE q6 AS
  SELECT seller, AVG(winning) AS average
  FROM (SELECT seller, winning, ROW_NUMBER() OVER (PARTITION BY seller ORDER BY expires DESC, id) AS place
        FROM (SELECT a.id, a.seller, a.expires, MAX(b.price) AS winning
              FROM auctions a JOIN bids b WITHIN (0 SECONDS, 1 MINUTE) GRACE PERIOD 1 MINUTE ON a.id = b.auction
              WHERE b.date_time <= a.expires
              GROUP BY a.id, a.seller, a.expires))
  WHERE place <= 10
  GROUP BY seller;
