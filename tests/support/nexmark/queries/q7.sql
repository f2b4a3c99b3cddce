-- The highest bid of every ten seconds. Of several, the first.
CREATE TABLE q7 AS
  SELECT since, auction, bidder, price, date_time, extra
  FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY since ORDER BY price DESC, date_time) AS place
        FROM (SELECT *, date_time - date_time % 10000 AS since FROM bids))
  WHERE place = 1;
