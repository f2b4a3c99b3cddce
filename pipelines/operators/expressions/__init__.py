"""Evaluates plan expressions with Arrow kernels, where their results equal Spark's."""
