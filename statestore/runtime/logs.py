"""Configures structured logging. Logs go to stderr, because stdout carries command output and protocol data."""

import sys
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from typing import Any, TextIO

import structlog


def to_stderr(*lines: Any) -> None:
    """Send this process's log to stderr, with the level and an ISO time in UTC. `lines` are extra processors.

    `sys.stderr` is looked up whenever a logger is created. A program that runs the command line in-process gives it a
    temporary stderr, which must not be written to after it is closed.
    """
    structlog.configure(
        processors=[structlog.processors.add_log_level, structlog.processors.TimeStamper(fmt="iso"), *lines],
        logger_factory=_stderr_logger,
    )


def json_to_stderr() -> None:
    """Log one JSON object per line to stderr.

    Tracebacks are plain text without local variables, which may be secrets.
    """
    to_stderr(structlog.processors.format_exc_info, structlog.processors.JSONRenderer())


def mask_with(masked: Callable[[str], str]) -> None:
    """Install a log processor that passes every string in a log event through `masked` before it is rendered."""

    def mask(_logger: object, _level: str, fields: MutableMapping[str, Any]) -> dict[str, Any]:
        return {name: _masked(value, masked) for name, value in fields.items()}

    *steps, render = structlog.get_config()["processors"]
    structlog.configure(processors=[*steps, mask, render])


@contextmanager
def only_warnings() -> Iterator[None]:
    """Drop log events below the level of a warning, for a command that shows its own progress."""

    def drop(_logger: object, level: str, fields: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        if level in ("debug", "info"):
            raise structlog.DropEvent
        return fields

    steps = structlog.get_config()["processors"]
    structlog.configure(processors=[drop, *steps])
    try:
        yield
    finally:
        structlog.configure(processors=steps)


def write_text(text: str) -> None:
    """Write `text` to stderr as it is. Like a log event, it is lost without an error if the disk is full."""
    _Lossy(sys.stderr).write(text)


def _masked(value: Any, masked: Callable[[str], str]) -> Any:
    if isinstance(value, dict):
        return {name: _masked(each, masked) for name, each in value.items()}
    return masked(value) if isinstance(value, str) else value


def _stderr_logger(*_: object) -> structlog.PrintLogger:
    return structlog.PrintLogger(_Lossy(sys.stderr))  # type: ignore[arg-type]


class _Lossy:
    """A stream that ignores write errors, such as a full disk, so that logging cannot fail a commit or kill a thread."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    # structlog keeps one write lock per stream, so wrappers of the same stream must compare equal.

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Lossy) and other._stream is self._stream

    def __hash__(self) -> int:
        return hash(self._stream)

    def write(self, text: str) -> int:
        with suppress(OSError):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()
