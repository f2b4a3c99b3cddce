-- wrap_single_value is not inherited from the source.
CREATE STREAM searches (phrase STRING) WITH (kafka_topic='searches', value_format='JSON', wrap_single_value=false);
CREATE STREAM bare_phrases WITH (wrap_single_value=false) AS SELECT LCASE(phrase) AS phrase FROM searches;
CREATE STREAM phrase_objects AS SELECT phrase FROM searches;
