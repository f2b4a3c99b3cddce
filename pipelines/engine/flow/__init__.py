"""The programs of flows (`plan/flow.py`)."""
