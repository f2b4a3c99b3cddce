-- In a test each query runs to the end before the next starts, so DISPATCH does not see what the INSERT adds.
CREATE STREAM calls (line STRING KEY, urgency BIGINT, report STRING) WITH (kafka_topic='calls', value_format='JSON');
CREATE STREAM urgent AS SELECT * FROM calls WHERE urgency >= 8;
CREATE STREAM dispatch WITH (value_format='DELIMITED') AS SELECT *, ROWTIME AS called_at FROM urgent PARTITION BY urgency;
INSERT INTO urgent SELECT line, urgency + 5 AS urgency, report FROM calls WHERE line = 'school';
