-- A result keeps its source row's time unless the query names a column. A negative time is a dead letter.
CREATE STREAM invoices (invoice INT KEY, issued STRING, paid_s BIGINT)
  WITH (kafka_topic='invoices', value_format='JSON', timestamp='issued', timestamp_format='yyyy/MM/dd');
CREATE STREAM by_issue_date AS SELECT invoice, issued FROM invoices;
CREATE STREAM payments WITH (timestamp='paid_ms') AS SELECT invoice, paid_s * 1000 AS paid_ms FROM invoices;
