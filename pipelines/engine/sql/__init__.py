"""SQL queries as programs."""
