"""Backfills of a PySpark script's queries, on top of the general backfill (`pipelines/backfill`).

analysis    decides how a query can be backfilled, from its plan (`lineage`, `keyed`) and its sink (`appends`)
run         recomputes the range from where `source_times` says, corrects open `state`, and then the results
function    calls a query's own function for `through_function`, and checks its `write_targets`
judgement   decides whether it may, from its source and its `live_calls`
resend      sends it all rows of a query without state, which `cut_rows` orders by their `origins`
resend_keys sends it only the `last_rows` of a declared key
spool       holds recomputed rows on disk; `delta`, `files` and `jdbc` replace a `slice` of them in a sink
boundaries  keeps ranges and slices from dividing an hour that the clocks repeat
first_time  finds where the results begin, for Dagster's partitions
service     connects all that to the driver; `on_spark` does so for a query that Spark runs
"""
