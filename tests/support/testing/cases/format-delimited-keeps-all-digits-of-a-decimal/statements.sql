CREATE STREAM token_moves (wallet STRING KEY, amount DECIMAL(38, 18)) WITH (kafka_topic='token-moves', value_format='DELIMITED');
INSERT INTO token_moves VALUES ('reserve', 90071992547409931415.926535897932384626);
CREATE STREAM ledger AS SELECT * FROM token_moves;
