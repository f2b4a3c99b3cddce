"""The general backfill: runs a query's own stages over scratch state, and reconciles the live query with the outcome.

Start reading at `live.py`, then `flow.py`. A plain SQL aggregation has a shorter way, `engine/backfill_job.py`.
"""
