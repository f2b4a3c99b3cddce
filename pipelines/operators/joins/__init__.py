"""Joins, for the SQL and the PySpark front end. Branch 0 is the left side and branch 1 the right."""
