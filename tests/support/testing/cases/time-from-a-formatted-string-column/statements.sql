CREATE STREAM tremors (station STRING KEY, felt STRING)
  WITH (kafka_topic='tremors', value_format='JSON', timestamp='felt',
        timestamp_format='dd.MM.yyyy ''at'' HH:mm:ss.S X');
CREATE STREAM tremor_times AS
  SELECT station, STRINGTOTIMESTAMP(felt, 'dd.MM.yyyy ''at'' HH:mm:ss.S X') - ROWTIME AS skew FROM tremors;
