"""The status page: every pipeline's state and recent history, as HTML without scripts or outside resources.

Both the local stack's Dagster webserver and `rollforward serve` show it. Start reading at `page.py`.
"""
