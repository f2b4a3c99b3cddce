-- By default upper case becomes X, lower case x, digits n and anything else a dash.
CREATE STREAM policies (policy INT KEY, reference STRING, pin STRING) WITH (kafka_topic='policies', value_format='JSON');
CREATE STREAM redacted AS
  SELECT policy, MASK(reference) AS all_hidden, MASK(reference, 'U', 'l', '#', '_') AS own_symbols,
         MASK_LEFT(reference, 5) AS start_hidden, MASK_RIGHT(reference, 2) AS end_hidden,
         MASK_KEEP_LEFT(reference, 3) AS start_shown, MASK_KEEP_RIGHT(reference, 6) AS end_shown, MASK(pin) AS pin
  FROM policies;
