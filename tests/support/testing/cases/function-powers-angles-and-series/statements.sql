CREATE STREAM crates (crate STRING KEY, edge INT) WITH (kafka_topic='crates', value_format='JSON');
CREATE STREAM geometry AS
  SELECT crate, POWER(edge, 3) AS volume, CBRT(edge * 16) AS cube_root, SQRT(edge * 36) AS square_root,
         LOG(2, edge * 8) AS doublings, EXP(edge - 3) AS euler, LN(EXP(edge)) AS round_trip,
         PI() * edge AS circumference, SIN(PI() / 6) AS sine, DEGREES(ATAN2(edge, edge)) AS diagonal,
         GENERATE_SERIES(2, edge) AS slats, GENERATE_SERIES(10, edge, -3) AS countdown
  FROM crates;
