-- Objects merge at the top level only. Anything else is joined as an array. Invalid JSON or NULL gives NULL.
CREATE STREAM themes (theme STRING KEY, base STRING, patch STRING) WITH (kafka_topic='themes', value_format='JSON');
CREATE STREAM merged_themes AS SELECT theme, JSON_CONCAT(base, patch) AS merged FROM themes;
