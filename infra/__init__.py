"""The local stack: finds Java, fetches jars, and starts and stops Kafka, S3 and Dagster as local processes."""
