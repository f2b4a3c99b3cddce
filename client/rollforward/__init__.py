"""A client for `rollforward serve`, and the exceptions that a job can raise.

The Dagster component and IO manager are in `rollforward.dagster`, and the Airflow provider is in `rollforward.airflow`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from rollforward.errors import BadRecord, RetryLater

if TYPE_CHECKING:
    from rollforward.client import Client, OperationFailed, RollforwardError, TableStream
    from rollforward.operations import Operation, Report

__all__ = [
    "BadRecord",
    "Client",
    "Operation",
    "OperationFailed",
    "Report",
    "RetryLater",
    "RollforwardError",
    "TableStream",
]


def __getattr__(name: str) -> Any:
    # Spark's workers import this package for its exceptions, and should not need an HTTP library for that.
    if name not in (*__all__, "client"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    client = import_module("rollforward.client")
    return client if name == "client" else getattr(client, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
