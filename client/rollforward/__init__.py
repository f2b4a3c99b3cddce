"""A client for `rollforward serve`. The Dagster resource and IO manager are in `rollforward.dagster`."""

from rollforward.client import Client, RollforwardError, TableStream

__all__ = ["Client", "RollforwardError", "TableStream"]
