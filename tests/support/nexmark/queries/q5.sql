-- The auction with the most bids in the last ten seconds, every two seconds. Of several, the oldest.
CREATE TABLE q5 AS
  SELECT since, auction, bid_count
  FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY since ORDER BY bid_count DESC, auction) AS place
        FROM (SELECT auction, WINDOWSTART AS since, COUNT(*) AS bid_count
              FROM bids WINDOW HOPPING (SIZE 10 SECONDS, ADVANCE BY 2 SECONDS)
              GROUP BY auction EMIT FINAL))
  WHERE place = 1;
