-- The car is picked up at 2024-03-31 10:30 UTC. One month before that day is 29 February.
CREATE STREAM rentals (car STRING KEY, picked_up TIMESTAMP, first_day DATE, desk_opens TIME)
  WITH (kafka_topic='rentals', value_format='JSON');
CREATE STREAM contracts AS
  SELECT car, picked_up, first_day, desk_opens,
         TIMESTAMPADD(DAYS, 3, picked_up) AS due_back, TIMESTAMPSUB(HOURS, 2, picked_up) AS cleaned,
         DATEADD(DAYS, 14, first_day) AS invoiced, DATESUB(MONTHS, 1, first_day) AS serviced,
         TIMEADD(MINUTES, 45, desk_opens) AS first_slot, CONVERT_TZ(picked_up, 'UTC', '-0500') AS local_clock,
         UNIX_TIMESTAMP(picked_up) AS epoch_ms, FROM_UNIXTIME(UNIX_TIMESTAMP(picked_up) + 1) AS a_ms_later,
         FROM_DAYS(UNIX_DATE(first_day) + 1) AS second_day,
         picked_up > '2024-03-31T10:30:00' AS after_half_past, picked_up > first_day AS after_midnight,
         first_day = '2024-03-31' AS on_the_day, picked_up BETWEEN '2024-03-29' AND '2024-04-02' AS over_easter
  FROM rentals;
