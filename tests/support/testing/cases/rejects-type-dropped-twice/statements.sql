CREATE TYPE postcode AS STRING;
DROP TYPE postcode;
DROP TYPE postcode;
