-- The first three folders of each bid's URL.
CREATE STREAM q22 AS
  SELECT auction, bidder, price, channel,
         SPLIT(url, '/')[4] AS folder1, SPLIT(url, '/')[5] AS folder2, SPLIT(url, '/')[6] AS folder3
  FROM bids;
