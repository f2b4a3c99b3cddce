"""Reads a query's state from outside the pipeline."""
