-- The admission is at 2024-03-31 23:20:45.250 UTC.
CREATE STREAM admissions (bed INT KEY, admitted TIMESTAMP, admitted_ms BIGINT, ward_day DATE, ward_round TIME)
  WITH (kafka_topic='admissions', value_format='JSON');
CREATE STREAM wristbands AS
  SELECT bed, FORMAT_TIMESTAMP(admitted, 'dd.MM.yyyy ''at'' HH:mm') AS admitted, FORMAT_DATE(ward_day, 'MM-dd-yyyy') AS ward_day,
         FORMAT_TIME(ward_round, 'HH.mm.ss') AS ward_round, TIMESTAMPTOSTRING(admitted_ms, 'yyyyMMdd HHmmss.SSS') AS compact,
         TIMESTAMPTOSTRING(admitted_ms, 'dd.MM. HH:mm', 'Asia/Tokyo') AS in_tokyo,
         DATETOSTRING(UNIX_DATE(ward_day), 'yyyy/MM/dd') AS from_days
  FROM admissions;
CREATE STREAM scanned AS
  SELECT bed, PARSE_TIMESTAMP(admitted, 'dd.MM.yyyy ''at'' HH:mm') AS admitted, PARSE_DATE(ward_day, 'MM-dd-yyyy') AS ward_day,
         PARSE_TIME(ward_round, 'HH.mm.ss') AS ward_round, STRINGTODATE(from_days, 'yyyy/MM/dd') AS day_number,
         STRINGTOTIMESTAMP(from_days, 'yyyy/MM/dd') AS midnight_ms,
         STRINGTOTIMESTAMP(from_days + ' 09', 'yyyy/MM/dd HH', 'UTC') AS nine_ms
  FROM wristbands;
