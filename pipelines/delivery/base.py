"""The interface of external sinks, the batch that they are given, and their errors, with secrets masked."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from pipelines.sources.parts import SourcePart
from statestore.errors import Unavailable

_SECRET_NAME = re.compile(r"password|passwd|pwd|secret|token|credential|jaas|access[._]?key|api[._]?key", re.IGNORECASE)
_SECRET_PARAMETER = re.compile(r"(?i)((?:password|passwd|pwd|secret|token)\w*=)[^&;\s]+")
_LOGIN = re.compile(r"(?<=://)[^/\s]*:[^/\s]*@")


class SinkFailed(Unavailable):
    """A sink did not take a batch. The same batch is tried again; it is never skipped."""


@dataclass(frozen=True)
class Delivery:
    """One micro-batch to write to an external sink. After a crash it is repeated with the same identity, id and rows.

    identity: a UUID that names the sequence of batches. Under one identity, batch ids only grow.
    parts: the batch's records, by topic partition.
    partitions: the number of partitions of that topic.
    planned_ms: when the batch was planned. No attempt to write it is older.
    """

    identity: str
    batch_id: int
    parts: tuple[SourcePart, ...]
    partitions: int = 1
    planned_ms: int = 0


class Sink(Protocol):
    """An external sink, to which one streaming query writes its micro-batches."""

    def open(self) -> None:
        """Prepare the sink when its query starts. It may create tables and folders, so it is not called on deploy."""
        ...

    def write(self, delivery: Delivery) -> int:
        """Write the micro-batch, and block until the sink has all of it. Returns the rows read. Raises `SinkFailed`."""
        ...

    def cancel(self) -> None:
        """Make a `write` in another thread fail soon. The driver itself cancels that thread's Spark jobs."""
        ...

    def close(self) -> None:
        """Release the sink's connections and threads."""
        ...


def secret_values(options: Mapping[str, str]) -> list[str]:
    """The values of the options whose names suggest a secret."""
    return [value for name, value in options.items() if value and _SECRET_NAME.search(name)]


def without_secrets(text: str, secrets: Iterable[str] = ()) -> str:
    """Replace each of `secrets` in the text with `***`, and hide the logins and passwords in URLs."""
    for secret in secrets:
        text = text.replace(secret, "***")
    return _SECRET_PARAMETER.sub(r"\1***", _LOGIN.sub("", text))


def error_text(error: BaseException, secrets: Iterable[str] = ()) -> str:
    """The error's type and message, without any stack trace or secrets."""
    text = re.split(r"\n\s+at |\n=== Streaming Query ===", str(error), maxsplit=1)[0]
    return f"{type(error).__name__}: {without_secrets(text, secrets).strip()[:2000]}"


def sink_failed(error: BaseException, delivery: Delivery, secrets: Iterable[str] = ()) -> SinkFailed:
    """Wrap a sink's error in the `SinkFailed` to raise, without secrets."""
    # Most users of this module need no PySpark.
    from pipelines.spark.root_cause import explained, record_of

    secrets = tuple(secrets)
    if isinstance(error, SinkFailed):
        failed = SinkFailed(error.message, hint=error.hint, **{**error.fields, "batch": delivery.batch_id})
    else:
        failed = SinkFailed("the sink failed", batch=delivery.batch_id, cause=error_text(error, secrets))
    return explained(failed, record_of(error).masked(lambda text: without_secrets(text, secrets)))
