"""Kafka records and store entries as Arrow columns, and the Numba-compiled loops that process them."""
