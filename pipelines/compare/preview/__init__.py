"""Runs a script's deployed revision and its new code from the same restore points, in a sandbox, and compares what they write.

    case      what the sides are told, and what they report
    members   chooses the queries, their restore points and the pinned versions of their tables
    side      runs a script up to its first wait, and then its queries on Structured Streaming
    guard     lets the calls run that `spark/sandbox.py` redirects, and no others
    starts    builds the checkpoint of a restore point in scratch space
    replay    runs one query on the `batches` into which its input is cut
    outputs   finds what a side has written, and saves the rows
    verdict   compares those rows
    report    decides for each query, and for the whole

`ops/scripts/preview_run.py` runs each side of each pipeline in a process of its own.
"""
