CREATE STREAM loans (reader STRING KEY, book INT, days INT) WITH (kafka_topic='loans', value_format='JSON');
CREATE TABLE books (id INT PRIMARY KEY, title STRING, shelf STRING) WITH (kafka_topic='books', value_format='JSON');
CREATE STREAM lent AS
  SELECT id, INITCAP(title) AS title, 60 / days AS fee FROM loans JOIN books ON 10 / book = id;
