-- JSON_ARRAY_CONTAINS compares types as well as values.
CREATE STREAM webhooks (hook STRING KEY, body STRING, retries STRING, shipment BIGINT, reply STRING)
  WITH (kafka_topic='webhooks', value_format='JSON');
CREATE STREAM hook_fields AS
  SELECT hook, EXTRACTJSONFIELD(body, '$.parcel.state') AS text_field, EXTRACTJSONFIELD(body, '$.parcel.kg') AS number_field,
         EXTRACTJSONFIELD(body, '$.hubs[1]') AS element, EXTRACTJSONFIELD(body, '$.parcel') AS object_field,
         EXTRACTJSONFIELD(body, '$.signature') AS missing, JSON_KEYS(body) AS top_keys, JSON_RECORDS(body) AS top_fields,
         JSON_RECORDS(retries) AS fields_of_array, IS_JSON_STRING(body) AS complete, IS_JSON_STRING(SUBSTRING(body, 1, 20)) AS cut_off
  FROM webhooks;
CREATE STREAM hook_arrays AS
  SELECT hook, JSON_ARRAY_LENGTH(retries) AS attempts, JSON_ITEMS(retries) AS items,
         JSON_ARRAY_CONTAINS(retries, 503) AS has_number, JSON_ARRAY_CONTAINS(retries, 200) AS lacks_number,
         JSON_ARRAY_CONTAINS(retries, '503') AS number_as_text, JSON_ARRAY_CONTAINS(retries, false) AS text_as_boolean,
         JSON_ARRAY_CONTAINS(retries, shipment) AS has_bigint, JSON_ARRAY_CONTAINS(retries, reply) AS has_null,
         JSON_ARRAY_CONTAINS(body, 503) AS in_an_object
  FROM webhooks;
