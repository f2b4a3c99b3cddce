"""Turns Alertmanager's alerts into incidents in the database. Each incident starts at most one Dagster run."""
