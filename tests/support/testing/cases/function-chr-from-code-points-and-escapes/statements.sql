-- Half a surrogate pair, and text that is no escape, give NULL.
CREATE STREAM keystrokes (keyboard STRING KEY, code_point INT) WITH (kafka_topic='keystrokes', value_format='JSON');
CREATE STREAM typed_text AS SELECT keyboard, CHR(code_point) AS glyph FROM keystrokes;
CREATE STREAM shortcuts AS
  SELECT keyboard, CHR('\u00a7') AS section_sign, CHR('\ud83d\udeb2') AS bicycle, CHR('euro') AS no_escape
  FROM keystrokes WHERE code_point < 128;
