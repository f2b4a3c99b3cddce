CREATE STREAM bids (lot INT KEY, amount INT, note STRING) WITH (kafka_topic='bids', value_format='JSON');
CREATE STREAM same AS
  SELECT lot, GREATEST(amount) AS high, LEAST(amount) AS low, IFNULL(note) AS kept, CONCAT(note) AS joined FROM bids;
