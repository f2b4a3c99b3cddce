CREATE STREAM trades (ticker STRING KEY, lots INT, volume BIGINT, price DOUBLE, move DECIMAL(7, 2))
  WITH (kafka_topic='trades', value_format='JSON');
CREATE STREAM ticker_tape AS
  SELECT ticker, ABS(lots) AS lots, ABS(move) AS swing, SIGN(move) AS direction,
         CEIL(price) AS ask, FLOOR(price) AS bid, CEIL(move) AS move_up, ROUND(move, 1) AS move_rounded,
         ROUND(-17.5) AS literal_half, TRUNC(price) AS whole_price, TRUNC(-price, 1) AS short_price, TRUNC(9.99) AS literal_whole,
         GREATEST(volume, 1000) AS at_least_a_thousand, GREATEST(250, volume, 900) AS among_literals,
         LEAST(volume, CAST(lots AS BIGINT)) AS smaller, GREATEST(NULL, volume, CAST(lots AS BIGINT)) AS skips_null,
         GREATEST(move, -2.5) AS stop_loss, LEAST(price, move, volume, lots) AS of_every_type
  FROM trades;
