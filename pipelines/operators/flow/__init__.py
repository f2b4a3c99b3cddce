"""The operators of flows (`plan/flow.py`)."""
