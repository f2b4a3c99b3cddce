"""What the demo prints: numbered steps with their times. On a terminal the running step moves, elsewhere it reports
every few seconds."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from rich.status import Status

from ops.cli import output
from ops.cli.output import styled

_REPORT_S = 5.0


@dataclass
class Step:
    """A running step: `note` says how far it is, `result` what came of it."""

    title: str
    result: str = ""
    _status: Status | None = None
    _started: float = field(default_factory=time.monotonic)
    _reported: float = 0.0
    _last: str = ""

    @property
    def seconds(self) -> float:
        """Since the step began."""
        return time.monotonic() - self._started

    def note(self, text: str) -> None:
        """Show how far the step is."""
        if self._status is not None:
            self._status.update(styled(f"{self.title} ") + styled(text, "dim"))
        elif text != self._last and time.monotonic() - self._reported >= _REPORT_S:
            self._reported, self._last = time.monotonic(), text
            output.say(f"            {text}")

    def progress(self, step: str, detail: str) -> None:
        """`note`, as a progress function of (step, detail)."""
        self.note(f"{step}: {detail}")


class Show:
    """The demo's output on stdout."""

    def __init__(self) -> None:
        self.console = output.out()
        self._started = time.monotonic()
        self._number = 0

    @property
    def seconds(self) -> float:
        """Since the demo began."""
        return time.monotonic() - self._started

    def say(self, text: str = "") -> None:
        """One line, as it is."""
        output.say(text)

    @contextmanager
    def step(self, title: str) -> Iterator[Step]:
        """Runs a step and prints its line when it is over: a tick and the seconds, or a cross where it raised."""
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
