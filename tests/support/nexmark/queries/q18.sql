-- Each person's last bid for each auction.
CREATE TABLE q18 AS
  SELECT bidder, auction, price, channel, url, date_time, extra
  FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY bidder, auction ORDER BY date_time DESC) AS place FROM bids)
  WHERE place = 1;
