"""Delivery of committed batches to sinks other than the service's Kafka. docs/reference/sinks.md states the guarantees."""
