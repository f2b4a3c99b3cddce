"""Recovers a task's store to its last commit: collects facts, picks a strategy and runs it."""

from statestore.runtime.aliases import forward_names

__getattr__ = forward_names(__name__, "statestore.recovery.replay", ("stored_entries", "require_no_records"))
