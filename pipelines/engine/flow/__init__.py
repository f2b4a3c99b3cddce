"""Builds the stage programs of flows, which are SQL queries planned as a tree of stateful nodes (`plan/flow.py`)."""
