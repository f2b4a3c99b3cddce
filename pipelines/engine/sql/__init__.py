"""Builds the executable programs of SQL queries from their plans."""
