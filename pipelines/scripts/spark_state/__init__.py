"""Moves the state of a script's query from a Spark checkpoint and into a new one.

Each operator has one module with both directions: `aggregates`, `deduplicate`, `joins` and `processors`.
Both directions begin with a `comparison` of our plan and Spark's `optimized` one.

The import, for `rollforward deploy --start-from state`, only reads the checkpoint:

    stored      reads one operator's state through Spark's `statestore` source
    importers   the registry of the functions that check an operator's state and convert it to store entries
    query       matches the checkpoint's operators with the query's, and computes its watermarks
    script      chooses the queries of a deploy, checks their `sources`, and writes their entries to the `spool`

`ops/scripts/spark_state.py` then loads the spool into a new generation of the query's state.

The export, for `rollforward export-state`:

    exportable      says why a query cannot be exported, from its plan alone
    pushed_filters  leaves out the rows that Spark's plan filters before an operator
    exporters       the registry of the functions that describe an operator's entries as Spark's column families
    export          the steps of an export, and its checks
    export_tables   passes the entries to Spark as Parquet files
    rewriter        writes and reads the raw state with Spark's private API
    new_checkpoint  writes the checkpoint's logs, and publishes it
"""
