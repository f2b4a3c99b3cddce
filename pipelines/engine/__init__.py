"""Runs one batch of a stage, as a Spark job or in the calling process."""
