-- Who in three states sells in category 10? Either record may come first, and none expires during a run.
CREATE STREAM q3 AS
  SELECT a.seller AS seller, p.name, p.city, p.state, a.id AS auction
  FROM auctions a JOIN persons p WITHIN 365 DAYS ON a.seller = p.id
  WHERE a.category = 10 AND p.state IN ('OR', 'ID', 'CA');
