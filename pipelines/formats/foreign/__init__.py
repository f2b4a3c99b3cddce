"""Writes records as the other producers of a topic do: with their registered schemas, key bytes and partitioner."""
