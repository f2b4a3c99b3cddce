"""Appends inside `foreachBatch` that take effect once: `capture` intercepts them, and each target has a module."""
