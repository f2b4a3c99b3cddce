CREATE STREAM bike_returns (dock INT KEY, minutes_used BIGINT) WITH (kafka_topic='bike-returns', value_format='JSON');
CREATE TABLE dock_totals AS
  SELECT dock, COUNT(*) AS bikes, SUM(minutes_used) AS minutes_used FROM bike_returns GROUP BY dock;
