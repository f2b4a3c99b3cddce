-- Every bid in category 10, with its auction. Either record may come first, and none expires during a run.
CREATE STREAM q20 AS
  SELECT b.auction, b.bidder, b.price, b.channel, b.url, b.date_time AS bid_time, b.extra AS bid_extra,
         a.item_name, a.description, a.initial_bid, a.reserve, a.date_time AS auction_time, a.expires, a.seller,
         a.category, a.extra AS auction_extra
  FROM bids b JOIN auctions a WITHIN 365 DAYS ON b.auction = a.id
  WHERE a.category = 10;
