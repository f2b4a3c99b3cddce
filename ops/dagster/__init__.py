"""The Dagster definitions: assets, observations, and the sensors and jobs that start and recover pipelines.

Dagster stores nothing essential. Desired and observed states are in the registry, data is in Kafka, and drivers run
outside of Dagster runs. Deleting Dagster's storage loses only history.
"""
