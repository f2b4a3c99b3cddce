"""Delivery of committed batches to sinks other than the service's Kafka. docs/sinks.md states the guarantees."""
