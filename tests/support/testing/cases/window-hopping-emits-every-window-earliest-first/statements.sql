CREATE STREAM timeouts (service STRING KEY, route STRING) WITH (kafka_topic='timeouts', value_format='JSON');
CREATE TABLE recent_timeouts AS
  SELECT service, WINDOWSTART AS opened, windowend closed, COUNT(*) AS failures
  FROM timeouts window hopping (size 3 minutes, advance by 1 minute, grace period 0 minutes) GROUP BY service;
