CREATE STREAM logins (account INT KEY, 2fa STRING, `30d_count` INT) WITH (kafka_topic='logins', value_format='JSON');
CREATE STREAM login_report AS SELECT account, 2fa, LEN(2fa) AS 2fa_length, `30d_count` AS 30d FROM logins;
