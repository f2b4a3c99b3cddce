-- How many bids did a person make in each session of activity?
CREATE TABLE q11 AS
  SELECT bidder, COUNT(*) AS bid_count, WINDOWSTART AS first_bid, WINDOWEND AS last_bid
  FROM bids WINDOW SESSION (10 SECONDS)
  GROUP BY bidder EMIT FINAL;
