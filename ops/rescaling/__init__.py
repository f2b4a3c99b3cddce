"""Rescales for the command line and Dagster: planning, the estimate of the pause, and advice on when to rescale."""
