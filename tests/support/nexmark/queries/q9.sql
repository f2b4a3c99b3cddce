-- The winning bid of each auction. Of equal bids, the first.
CREATE TABLE q9 AS
  SELECT id, item_name, seller, category, expires, bidder, price, bid_time
  FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY id ORDER BY price DESC, bid_time) AS place
        FROM (SELECT a.id, a.item_name, a.seller, a.category, a.expires, b.bidder, b.price, b.date_time AS bid_time
              FROM auctions a JOIN bids b WITHIN (0 SECONDS, 1 MINUTE) GRACE PERIOD 1 MINUTE ON a.id = b.auction
              WHERE b.date_time <= a.expires))
  WHERE place = 1;
