"""Pipelines as code: a folder of jobs with a `pipelines.toml`."""
