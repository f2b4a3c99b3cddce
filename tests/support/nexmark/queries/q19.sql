-- The ten highest bids for each auction. Of equal bids, the earlier ranks higher.
CREATE TABLE q19 AS
  SELECT auction, place, bidder, price, channel, url, date_time, extra
  FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY auction ORDER BY price DESC, date_time) AS place FROM bids)
  WHERE place <= 10;
