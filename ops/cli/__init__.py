"""The `rollforward` command: one file per group of commands. Importing it loads neither Spark nor Kafka nor SQL."""

from pipelines.host.library_versions import explain_failed_imports

explain_failed_imports()
