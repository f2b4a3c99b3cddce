"""One definition of each repair, which the command line, Dagster, HTTP and the agent all call.

backfill, rewind, revert   each has `plan`, which changes nothing, and `run`
work                       what they run with
kinds, runner, table       the operations of the HTTP API, which outlive their request
"""
