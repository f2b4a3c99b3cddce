-- An empty delimiter splits into characters or bytes. ARRAY_JOIN reads a null delimiter as empty.
CREATE STREAM scores (tune INT KEY, notes STRING, bar_line STRING, midi BYTES) WITH (kafka_topic='scores', value_format='JSON');
CREATE STREAM bars AS
  SELECT tune, SPLIT(notes, bar_line) AS bars, SPLIT(midi, TO_BYTES(bar_line, 'ascii')) AS midi_bars,
         ARRAY_JOIN(SPLIT(notes, '|'), bar_line) AS rejoined, REGEXP_SPLIT_TO_ARRAY(notes, '[|]+') AS played
  FROM scores;
