-- The three topics. A record's timestamp is its date_time.
CREATE STREAM persons (id BIGINT, name STRING, email STRING, credit_card STRING, city STRING, state STRING,
                       date_time BIGINT, extra STRING)
  WITH (kafka_topic='persons', format='json');

CREATE STREAM auctions (id BIGINT, item_name STRING, description STRING, initial_bid BIGINT, reserve BIGINT,
                        date_time BIGINT, expires BIGINT, seller BIGINT, category BIGINT, extra STRING)
  WITH (kafka_topic='auctions', format='json');

CREATE STREAM bids (auction BIGINT, bidder BIGINT, price BIGINT, channel STRING, url STRING,
                    date_time BIGINT, extra STRING)
  WITH (kafka_topic='bids', format='json');
