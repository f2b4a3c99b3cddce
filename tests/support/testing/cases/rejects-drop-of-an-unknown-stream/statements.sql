DROP STREAM last_years_hives;
