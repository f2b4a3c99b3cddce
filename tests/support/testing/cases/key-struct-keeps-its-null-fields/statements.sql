CREATE STREAM citations (book STRUCT<isbn STRING, edition INT> KEY, page INT) WITH (kafka_topic='citations', format='JSON');
CREATE STREAM front_matter AS SELECT * FROM citations WHERE page < 10;
