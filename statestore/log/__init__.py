"""The Kafka topics that hold a query's commits and state changes."""
