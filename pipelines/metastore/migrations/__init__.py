"""The Alembic migrations of the database schema, one per file. `pipelines.metastore.database` runs them."""
