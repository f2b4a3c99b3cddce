CREATE STREAM s (k STRING KEY, t STRING, p STRING) WITH (kafka_topic='in', value_format='json');
CREATE STREAM o AS SELECT k,
  PARSE_TIMESTAMP(t, 'uuuu-MM-dd HH:mmXXX', 'Asia/Tokyo') AS required,
  PARSE_TIMESTAMP(t, 'yyyy-MM-dd HH:mm[XXX]', 'Asia/Tokyo') AS optional,
  STRINGTOTIMESTAMP(t, p, 'Asia/Tokyo') AS computed,
  PARSE_TIMESTAMP('Fri, ' || t, 'EEE, yyyy-MM-dd HH:mm[XXX]') AS with_day
FROM s;
