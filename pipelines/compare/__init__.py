"""Runs a script's queries on Structured Streaming and on the engine, over the same triggers, and compares their rows.

    offsets      chooses the records, and cuts them into triggers
    side         runs the script up to its first wait; `read_only` rejects its writes, but for `set_up`
    spark_side   runs its queries on Structured Streaming (`stock`)
    engine_side  runs them on the engine (`engine`) or with `arrow_batches`, and reads back the `files` that they write
    checkpoint   copies the job's checkpoint
    lineage      finds from the plan how each column is compared (`expressions`)
    candidates   makes Spark list the values among which it may choose
    rows         compares the rows that the sides left on disk (`row_files`), by their `cells`
    inputs       finds the input records of a row that differs
    verdict      turns all of that into the result for one query

`ops/scripts/compare.py` runs each side in a process of its own. `preview` compares two revisions of a script instead.
"""
