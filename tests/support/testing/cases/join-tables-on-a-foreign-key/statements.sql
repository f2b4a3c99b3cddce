CREATE TABLE books (id INT PRIMARY KEY, title STRING, shelf STRING) WITH (kafka_topic='books', value_format='JSON');
CREATE TABLE shelves (code STRING PRIMARY KEY, room STRING) WITH (kafka_topic='shelves', value_format='JSON');
CREATE TABLE placed AS SELECT id, title, room FROM books JOIN shelves ON shelf = code;
