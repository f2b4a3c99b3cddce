"""Serves this code location over HTTP to `RollforwardComponent`, which runs in a user's Dagster with only the client.

Except for pruning its history, the component has no logic of its own. It copies the definitions (`catalog`), has their
ops executed here (`worker`), and has their sensors and schedules evaluated here (`ticks`).
Asset keys are always ours; the component translates them.
Asset events and metadata are sent in Dagster's own serialization, which is stable across Dagster's releases.
"""
