"""Marks pipelines that should run only while a local process, such as `rollforward run`, is alive.

    <home>/locks/<pipeline>.lent-<pid>     exists while that process is the only reason for the pipeline to run

An explicit start deletes the marker files, so the pipeline keeps running after those processes exit. A start on another
machine or over HTTP does not delete them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from pipelines.config.home import in_home

_LOCKS, _MARK = "locks", ".lent-"


@contextmanager
def foreground_marker(home: Path, pipeline: str) -> Iterator[Callable[[], bool]]:
    """Write a marker file which says that the pipeline should stop running when this process exits.

    Yields a function that returns whether the marker still exists.
    """
    mark = in_home(home, _LOCKS) / f"{pipeline}{_MARK}{os.getpid()}"
    mark.touch()
    try:
        yield mark.exists
    finally:
        mark.unlink(missing_ok=True)


def remove_markers(home: Path, pipeline: str) -> None:
    """Delete the marker files that tie a pipeline to foreground processes, so that it runs on after they exit."""
    for mark in (home / _LOCKS).glob(f"*{_MARK}*"):
        if mark.name.rpartition(_MARK)[0] == pipeline:
            mark.unlink(missing_ok=True)
