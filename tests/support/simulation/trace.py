"""What has happened in a history, and the error for a broken guarantee."""

import hashlib
from collections import Counter

import structlog

from tests.support.simulation.scheduler import SCHEDULER

_SHOWN = ("task", "query", "batch", "way", "reason", "error")


class Violation(Exception):
    """The history breaks a guarantee."""


def require(holds, problem):
    """Fail the history unless `holds`. It does not raise, because the product could catch that."""
    if not holds:
        SCHEDULER.crashes.append(f"at {SCHEDULER.now:.4f}, {problem}")


def require_equal(found, expected, what):
    if found != expected:
        require(False, f"{what}:\n  found    {found}\n  expected {expected}")


class Trace:
    """`lines` has requests, failpoints, faults and the product's log. `logged` counts the log's events."""

    def __init__(self):
        self.lines = []
        self.logged = Counter()
        self.on_log = lambda _level, _fields: None
        self._digest = hashlib.sha256()

    @property
    def digest(self):
        """A hash of the time and order of all transactional requests, failpoints and faults."""
        return self._digest.hexdigest()[:16]

    def index(self, text):
        """The number of the first line with this text."""
        return next(number for number, line in enumerate(self.lines) if text in line)

    def _add(self, text):
        line = f"{SCHEDULER.now:9.4f} {SCHEDULER.process.name:6} {text}"[:400]
        if not SCHEDULER.crashes:
            self.lines.append(line)
        return line

    def note(self, text):
        self._digest.update(self._add(text).encode())

    def log(self, _logger, level, fields):
        """A processor of structlog."""
        if SCHEDULER.process.code is None:
            about = " ".join(f"{name}={fields[name]}" for name in _SHOWN if name in fields)
            self._add(f"{level}: {fields['event']} {about}")
            self.logged[fields["event"]] += 1
            self.on_log(level, fields)
        raise structlog.DropEvent
