"""Runs SQL statements one at a time: sessions, their executor, and the results."""
