-- The bids for a few auctions.
CREATE STREAM q2 AS SELECT auction, price FROM bids WHERE auction % 123 = 0;
