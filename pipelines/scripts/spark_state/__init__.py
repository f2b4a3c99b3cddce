"""Imports the state of a Spark checkpoint into a script's query, for `rollforward deploy --start-from state`.

    checkpoint  reads the checkpoint's logs, and `stored` one operator's state through Spark's `statestore` source
    importers   the registry of the functions that check an operator's state and convert it to store entries
    query       matches the checkpoint's operators with the query's, and computes its watermarks

Nothing here writes to the checkpoint.
"""
