"""Turns SIGTERM and SIGINT into stop requests."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable


class StopSignals:
    """Calls `on_signal` in a background thread for each SIGTERM or SIGINT.

    The handler only writes to a pipe, because it may interrupt code that holds a lock that the callback needs.
    """

    def __init__(self, on_signal: Callable[[], None]) -> None:
        self._on_signal = on_signal
        self._read_end, self._pipe = os.pipe()
        threading.Thread(target=self._dispatch, daemon=True, name="signals").start()

    def listen(self) -> None:
        """Install the signal handlers, or reinstall them after other code has replaced them. Main thread only."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: os.write(self._pipe, b"."))

    def _dispatch(self) -> None:
        while os.read(self._read_end, 1):
            self._on_signal()
