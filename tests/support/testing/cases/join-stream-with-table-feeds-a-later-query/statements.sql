CREATE STREAM loans (reader STRING KEY, book INT, days INT) WITH (kafka_topic='loans', value_format='JSON');
CREATE TABLE books (id INT PRIMARY KEY, title STRING, shelf STRING) WITH (kafka_topic='books', value_format='JSON');
CREATE STREAM lent AS SELECT book, reader, title FROM loans LEFT JOIN books ON book = id;
CREATE TABLE popular AS SELECT title, COUNT(*) AS n FROM lent WHERE title IS NOT NULL GROUP BY title;
