-- The average winning price in each category.
CREATE TABLE q4 AS
  SELECT category, AVG(winning) AS average
  FROM (SELECT a.id, a.category, MAX(b.price) AS winning
        FROM auctions a JOIN bids b WITHIN (0 SECONDS, 1 MINUTE) GRACE PERIOD 1 MINUTE ON a.id = b.auction
        WHERE b.date_time <= a.expires
        GROUP BY a.id, a.category)
  GROUP BY category;
