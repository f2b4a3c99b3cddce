CREATE STREAM rates (code STRING KEY, rate DOUBLE) WITH (format='JSON');
