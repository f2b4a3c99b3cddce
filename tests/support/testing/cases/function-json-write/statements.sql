CREATE STREAM lessons (course STRING KEY, held DATE, starts TIME, rooms ARRAY<INT>, cover STRING)
  WITH (kafka_topic='lessons', value_format='JSON');
CREATE STREAM calendar AS
  SELECT course, TO_JSON_STRING(course) AS of_string, TO_JSON_STRING(cover) AS of_null, TO_JSON_STRING(held) AS of_date,
         TO_JSON_STRING(starts) AS of_time, TO_JSON_STRING(rooms) AS of_array,
         TO_JSON_STRING(STRUCT(title := course, room := rooms[1])) AS of_struct,
         TO_JSON_STRING(ARRAY[STRUCT(kit := MAP('wheels' := 6))]) AS of_nested
  FROM lessons;
