"""Loads CSV, JSON Lines and Parquet files into topics."""
