"""The Alembic migrations of the database schema, one per file. `pipelines.database` runs them."""
