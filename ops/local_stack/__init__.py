"""Starts and stops the local stack of a home directory, for the command line and the demo."""
