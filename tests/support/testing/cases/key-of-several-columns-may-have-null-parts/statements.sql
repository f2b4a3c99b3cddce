CREATE STREAM scans (shelf STRING KEY, slot INT KEY, sku BIGINT) WITH (kafka_topic='scans', format='JSON');
INSERT INTO scans (sku) VALUES (7001);
INSERT INTO scans (slot, sku) VALUES (15, 7002);
CREATE STREAM next_skus AS SELECT shelf, slot, sku + 1 AS sku FROM scans;
CREATE STREAM by_product AS SELECT sku, shelf, slot FROM scans PARTITION BY sku, shelf;
CREATE TABLE sightings AS SELECT sku, COUNT(*) AS times_seen FROM scans GROUP BY sku;
