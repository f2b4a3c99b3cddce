"""Assigns a stage's state to another number of tasks."""
