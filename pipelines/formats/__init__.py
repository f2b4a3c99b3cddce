"""Serialization formats: Kafka records to Arrow columns, and result rows to bytes."""
