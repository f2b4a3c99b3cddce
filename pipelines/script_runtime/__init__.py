"""Runs a PySpark script, and takes over its streaming queries.

A script runs in five kinds of process: the `inspection` of a deploy, the pipeline's `driver`, a `finisher` for each of
the `earlier_versions` that left a batch unfinished, the `exporter` of a query's state, and the `undo_process`
of a rewind. The last two run it as an `idle_script`. All use these packages:

    hosting        runs the script's code in the process and on Spark's workers, and intercepts its calls of PySpark
    queries        starts the script's queries, and gives it their `StreamingQuery` objects
    arrow_batches  runs Arrow within the batches of a query that has no state
"""
