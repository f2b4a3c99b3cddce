-- Every bid, with a label from a table that does not change.
CREATE TABLE labels (id BIGINT PRIMARY KEY, label STRING) WITH (kafka_topic='labels', format='json');

CREATE STREAM q13 AS
  SELECT l.id, b.auction, b.bidder, b.price, b.date_time, l.label
  FROM bids b JOIN labels l ON b.auction % 100 = l.id;
