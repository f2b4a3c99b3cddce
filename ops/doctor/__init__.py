"""The checks of `rollforward doctor`: this machine, Kafka, snapshot storage and the deployed pipelines."""
