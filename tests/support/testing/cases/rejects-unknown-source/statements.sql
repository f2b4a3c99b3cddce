CREATE STREAM swarms AS SELECT hive, meadow FROM hives;
