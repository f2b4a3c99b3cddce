-- A key that is null as a whole does not.
CREATE TABLE tax_rates (country STRING PRIMARY KEY, province STRING PRIMARY KEY, per_cent INT)
  WITH (kafka_topic='tax-rates', format='JSON');
CREATE TABLE published_rates AS SELECT * FROM tax_rates;
