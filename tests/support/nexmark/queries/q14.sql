-- Bids in a range of euro prices, with the time of day and a count of letters.
CREATE STREAM q14 AS
  SELECT auction, bidder, price * 0.908 AS euros,
         CASE WHEN date_time / 3600000 % 24 BETWEEN 8 AND 18 THEN 'day'
              WHEN date_time / 3600000 % 24 BETWEEN 7 AND 19 THEN 'twilight'
              ELSE 'night' END AS time_of_day,
         date_time, LEN(extra) - LEN(REPLACE(extra, 'c', '')) AS letters
  FROM bids
  WHERE price * 0.908 > 1000000 AND price * 0.908 < 50000000;
