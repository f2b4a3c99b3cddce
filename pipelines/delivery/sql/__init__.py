"""External sinks of SQL pipelines: PostgreSQL, Delta and Parquet. The driver writes them itself, without a JVM."""
