-- Each auction's bids and prices of a day.
CREATE TABLE q17 AS
  SELECT auction, CAST(FROM_UNIXTIME(date_time) AS DATE) AS bid_day,
         COUNT(*) AS bid_count,
         COUNT(CASE WHEN price < 10000 THEN 1 END) AS low_bids,
         COUNT(CASE WHEN price BETWEEN 10000 AND 999999 THEN 1 END) AS middle_bids,
         COUNT(CASE WHEN price >= 1000000 THEN 1 END) AS high_bids,
         MIN(price) AS lowest, MAX(price) AS highest, AVG(price) AS average, SUM(price) AS total
  FROM bids
  GROUP BY auction, CAST(FROM_UNIXTIME(date_time) AS DATE);
