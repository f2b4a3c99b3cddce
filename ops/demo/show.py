"""Prints the demo's numbered steps and their durations.

On a terminal the current step has a spinner. Elsewhere its progress is printed every few seconds.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from rich.status import Status

from ops.terminal import output
from ops.terminal.output import styled

_REPORT_S = 5.0


@dataclass
class Step:
    """A step in progress. `note` shows its progress, and `result` is printed when it ends."""

    title: str
    result: str = ""
    _status: Status | None = None
    _started: float = field(default_factory=time.monotonic)
    _reported: float = 0.0
    _last: str = ""

    @property
    def seconds(self) -> float:
        """Seconds since the step began."""
        return time.monotonic() - self._started

    def note(self, text: str) -> None:
        """Show the step's progress."""
        if self._status is not None:
            self._status.update(styled(f"{self.title} ") + styled(text, "dim"))
        elif text != self._last and time.monotonic() - self._reported >= _REPORT_S:
            self._reported, self._last = time.monotonic(), text
            output.say(f"            {text}")

    def progress(self, step: str, detail: str) -> None:
        """Like `note`, with the (step, detail) signature of a progress callback."""
        self.note(f"{step}: {detail}")


class Show:
    """The demo's output on stdout."""

    def __init__(self) -> None:
        self.console = output.out()
        self._started = time.monotonic()
        self._number = 0

    @property
    def seconds(self) -> float:
        """Seconds since the demo began."""
        return time.monotonic() - self._started

    def say(self, text: str = "") -> None:
        """Print one line."""
        output.say(text)

    @contextmanager
    def step(self, title: str) -> Iterator[Step]:
        """Run a step, then print its duration with a tick, or with a cross if it raised."""
        self._number += 1
        step = Step(title)
        head = f"{self._number:2d}"
        try:
            if self.console.is_terminal:
                with self.console.status(styled(title)) as step._status:
                    yield step
            else:
                output.say(f"{head}  …        {title}")
                yield step
        except BaseException:
            output.show(f"{head}  ", styled("✗", "red"), f" {step.seconds:5.1f} s {title}")
            raise
        result = styled(f": {step.result}" if step.result else "", "dim")
        output.show(f"{head}  ", styled("✓", "green"), f" {step.seconds:5.1f} s {title}", result)
