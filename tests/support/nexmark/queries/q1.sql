-- Every bid, with its price in euros.
CREATE STREAM q1 AS SELECT auction, bidder, price * 0.908 AS euros, date_time, extra FROM bids;
