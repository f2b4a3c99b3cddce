"""Deploying PySpark scripts."""

from pipelines.host.library_versions import explain_failed_imports

explain_failed_imports()
