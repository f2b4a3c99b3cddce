-- Integer division truncates toward zero. By zero, integers and decimals give NULL and doubles Infinity or NaN.
CREATE STREAM rounds (team STRING KEY, score INT, spectators BIGINT, hours_played DOUBLE, fine DECIMAL(5, 2), wins INT)
  WITH (kafka_topic='rounds', value_format='JSON');
CREATE STREAM standings AS
  SELECT team, -score AS under_par, score / 4 AS per_player, score % 4 AS left_over, spectators / 18 AS per_hole,
         hours_played / 4 AS per_quarter, score * 0.5 AS handicap, fine + 20 AS with_costs,
         spectators + score AS int_and_bigint, spectators - hours_played AS bigint_and_double,
         score / wins AS int_by_zero, fine / wins AS decimal_by_zero, hours_played / wins AS double_by_zero,
         (hours_played - 4.5E0) / wins AS zero_by_zero, score / 0 AS by_literal_zero
  FROM rounds;
