"""The terms in which a function's writes are stored. The metastore reads them, so this module imports nothing."""

# A replay repeats the write, with the same result.
IDEMPOTENT = "idempotent"
AT_LEAST_ONCE = "at-least-once"
# Kinds of writes. For other connectors, such as Cassandra's, the mode `append` upserts.
APPENDING = ("jdbc", "delta", "iceberg", "table", "files", "kafka", "sqlalchemy")
