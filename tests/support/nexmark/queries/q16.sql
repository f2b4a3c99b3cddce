-- Each channel's bids, bidders and auctions of a day, in all and in three price bands.
CREATE TABLE q16 AS
  SELECT channel, CAST(FROM_UNIXTIME(date_time) AS DATE) AS bid_day, MAX(date_time) / 60000 % 1440 AS last_minute,
         COUNT(*) AS bid_count,
         COUNT(CASE WHEN price < 10000 THEN 1 END) AS low_bids,
         COUNT(CASE WHEN price BETWEEN 10000 AND 999999 THEN 1 END) AS middle_bids,
         COUNT(CASE WHEN price >= 1000000 THEN 1 END) AS high_bids,
         COUNT_DISTINCT(bidder) AS bidders,
         COUNT_DISTINCT(CASE WHEN price < 10000 THEN bidder END) AS low_bidders,
         COUNT_DISTINCT(CASE WHEN price BETWEEN 10000 AND 999999 THEN bidder END) AS middle_bidders,
         COUNT_DISTINCT(CASE WHEN price >= 1000000 THEN bidder END) AS high_bidders,
         COUNT_DISTINCT(auction) AS auctions,
         COUNT_DISTINCT(CASE WHEN price < 10000 THEN auction END) AS low_auctions,
         COUNT_DISTINCT(CASE WHEN price BETWEEN 10000 AND 999999 THEN auction END) AS middle_auctions,
         COUNT_DISTINCT(CASE WHEN price >= 1000000 THEN auction END) AS high_auctions
  FROM bids
  GROUP BY channel, CAST(FROM_UNIXTIME(date_time) AS DATE);
