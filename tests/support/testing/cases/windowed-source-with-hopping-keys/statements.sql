-- The end of a window follows from window_size. A record without a key has null bounds.
CREATE STREAM noise (street STRING KEY, decibels DOUBLE)
  WITH (kafka_topic='noise', value_format='JSON', window_type='Hopping', window_size='20 seconds');
CREATE STREAM loud AS SELECT *, noise.WINDOWSTART AS began, WINDOWEND AS ended FROM noise WHERE decibels >= 70;
CREATE STREAM loud_later AS SELECT street, WINDOWEND - began AS span FROM loud WHERE WINDOWSTART >= 50000;
