-- Over no values, SUM, AVG and COUNT are 0, and MIN and MAX are NULL.
CREATE STREAM taxi_rides (cab STRING KEY, riders INT, km DOUBLE, fare DECIMAL(7, 2), district STRING)
  WITH (kafka_topic='taxi-rides', value_format='JSON');
CREATE TABLE cab_usage AS
  SELECT cab, COUNT(*) AS rides, COUNT(riders) AS counted, COUNT(riders) AS counted_again, SUM(riders) AS all_riders,
         AVG(riders) AS mean_riders, MAX(riders) AS most_riders, SUM(km) AS all_km
  FROM taxi_rides GROUP BY cab;
CREATE TABLE cab_takings AS
  SELECT cab, SUM(fare) AS takings, AVG(fare) AS mean_fare, MIN(fare) AS cheapest, MAX(fare) AS dearest,
         MIN(district) AS first_district, MAX(district) AS last_district
  FROM taxi_rides GROUP BY cab;
