"""Deploying PySpark scripts."""
