"""Checks the rewind of one query, and carries it out. `ops.undo` has the steps, and the order of a chain's queries.

Start with `session`. It answers the three `calls`, in the process that has the query's script, as `found` there.

    points           what a restore point holds; `history` lists those on Spark, and `locations` finds their URLs
    queries          a deployed query, with its points
    query_plan       what a check says of it; `sink_plan` is the part about its rows
    sinks            checks and restores its sink; `function_tables` and `sql_sinks` cover the other kinds
    readers          who streams from a sink; `aliases` finds its other names, and `reader_checks` takes a reader along
    reader_needs     the options that its readers need
    on_engine        takes a query on the engine back. Like the next, it is a `rewindable`
    on_spark         takes one on Spark back, with its `checkpoints` and `state`
    verdicts         why its code can give other rows in a replay; `differences` adds those of other queries
    shapes           compares its code with that of another revision
    backfills        those that it undoes
    set_aside        the dead letters at which its replay would stop

`session`, `found`, `sinks`, `function_tables`, `aliases`, `reader_checks`, `checkpoints`, `state`, `locations`, `verdicts` and `shapes`
load Spark. A status page or a deploy uses the others without it.
"""
