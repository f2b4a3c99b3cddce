"""Starts and supervises a driver's store servers."""
