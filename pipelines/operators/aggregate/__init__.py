"""Grouped and windowed aggregation."""
