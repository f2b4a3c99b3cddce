"""The operators of flows, which are SQL queries planned as a tree of joins, aggregations and rankings.

See `plan/flow.py`.
"""
