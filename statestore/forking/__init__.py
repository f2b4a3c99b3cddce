"""Starts processes by forking them from one that has already imported their modules."""
