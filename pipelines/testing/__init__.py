"""Tests pipelines without Kafka: runs statements over input records, and compares the output with the expected records."""
