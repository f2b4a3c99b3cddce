apiVersion: v2
name: rollforward
description: Rollforward's agents, store servers and HTTP API. Kafka, S3, PostgreSQL and Dagster are installed separately.
type: application
version: 0.8.0
appVersion: "0.8.0"
