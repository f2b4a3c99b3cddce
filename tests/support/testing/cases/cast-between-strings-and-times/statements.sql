CREATE STREAM launches (mission STRING KEY, planned STRING, opens STRING, liftoff STRING)
  WITH (kafka_topic='launches', value_format='JSON');
CREATE STREAM typed AS
  SELECT mission, CAST(planned AS DATE) AS planned, CAST(opens AS TIME) AS opens, CAST(liftoff AS TIMESTAMP) AS liftoff
  FROM launches;
CREATE STREAM printed AS
  SELECT mission, CAST(planned AS STRING) AS planned, CAST(opens AS STRING) AS opens, CAST(liftoff AS STRING) AS liftoff,
         CAST(planned AS TIMESTAMP) AS midnight
  FROM typed;
