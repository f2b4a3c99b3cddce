-- The id of each bid's channel: a fixed one for the four large channels, otherwise the one in the URL.
CREATE STREAM q21 AS
  SELECT auction, bidder, price, channel,
         CASE WHEN LCASE(channel) = 'apple' THEN '0'
              WHEN LCASE(channel) = 'google' THEN '1'
              WHEN LCASE(channel) = 'facebook' THEN '2'
              WHEN LCASE(channel) = 'baidu' THEN '3'
              ELSE REGEXP_EXTRACT('[?&]channel_id=([^&]*)', url, 1) END AS channel_id
  FROM bids
  WHERE LCASE(channel) IN ('apple', 'google', 'facebook', 'baidu') OR url LIKE '%channel_id=%';
