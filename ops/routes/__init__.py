"""HTTP routes that read tables and run queries."""
