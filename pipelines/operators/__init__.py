"""Operators over Arrow batches. They run in Spark's Python workers, in the driver and in tests."""
