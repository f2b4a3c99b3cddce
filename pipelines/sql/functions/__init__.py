"""The scalar and table functions of the SQL dialect."""
