"""Processes on this machine: the environment that they get, and whether they still run."""
