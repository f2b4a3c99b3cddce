"""HTTP routes that read tables, stores and metrics, and run queries."""
