-- A partial time string means its first millisecond, in UTC unless it has an offset.
CREATE STREAM entries (runner INT KEY, race STRING) WITH (kafka_topic='entries', value_format='JSON');
CREATE STREAM early_bird AS SELECT * FROM entries WHERE ROWTIME < '2025';
CREATE STREAM spring_offer AS SELECT * FROM entries WHERE ROWTIME BETWEEN '2025-03' AND '2025-03-20T09:01:30.500';
CREATE STREAM too_late AS SELECT * FROM entries WHERE '2025-06-07T18:00:00-0330' <= ROWTIME;
CREATE STREAM prize_draw AS SELECT * FROM entries WHERE (ROWTIME) = '2025-3-1T00:00:00' OR ROWTIME > '2025-06-07T21Z';
