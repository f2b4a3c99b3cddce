"""Notices a batch of a query on Spark that does not end. Its lag may be unknown, so nothing else would show that."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any


class LongBatchWarning:
    """Warns while one batch of the query has been running for more than `limit_s`."""

    def __init__(self, query: str, limit_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._query = query
        self._limit_s = limit_s
        self._clock = clock
        self._began: float | None = None
        self._finished = -1

    def observe(self, status: Mapping[str, Any], *, finished: int) -> None:
        """Take Spark's status of the query, and the id of its newest finished batch."""
        if not (status["isTriggerActive"] and status["isDataAvailable"]):
            self._began = None
        elif self._began is None or finished != self._finished:
            self._began = self._clock()
        self._finished = finished

    @property
    def text(self) -> str:
        """The warning for the pipeline's status; empty if there is none."""
        began = self._began
        if began is None or self._clock() - began <= self._limit_s:
            return ""
        return (
            f"a batch is taking long: Spark has been running one of query {self._query} for over {self._limit_s:g} s; "
            "hint: check whether its sink or your code hangs, or limit the records of a trigger"
        )
