"""A verdict as plain text of at most 100 columns, for `status` and for Dagster's runs."""

import math
import textwrap
import time
from datetime import UTC, datetime

from ops.drivers.recovery_status import running_restore
from ops.observability.failure import Failure
from ops.observability.states import Health, State
from ops.observability.verdict import Verdict
from ops.terminal.output import printable
from pipelines.host.error_record import ErrorRecord

COLUMNS = 100


def report_text(verdict: Verdict, now: float | None = None) -> str:
    """How the pipeline is doing. If it needs attention, the cause, the user's frames and the next step follow."""
    name, failure = verdict.pipeline, verdict.failure
    if failure is not None:
        opening = f"{name} is {timeline(failure, now)}"
    elif verdict.state is State.NEVER_STARTED:
        opening = f"{name} was never started."
    else:
        opening = f"{name} is {verdict.headline[:1].lower()}{verdict.headline[1:]}."
    lines = [wrapped(opening)]
    if verdict.health is not Health.OK:
        lines.append(error_text(verdict.problem, indent=2))
    if failure is not None and (restore := running_restore(verdict.driver)) is not None:
        lines.append(wrapped(f"The driver is restoring its stores: {restore.text}.", 2))
    lines += [wrapped(each, 2) for each in further_causes(verdict)]
    return "\n".join(lines)


def further_causes(verdict: Verdict, *, shows_errors: bool = True) -> list[str]:
    """Sentences about a running undo and a delay upstream, where the pipeline's own trouble is the verdict's cause."""
    found = []
    if verdict.undo is not None and verdict.undo.is_running and verdict.undo.text not in verdict.cause:
        found.append(f"An undo is at {verdict.undo.text}.")
    if (
        verdict.is_behind
        and (delay := verdict.delay) is not None
        and delay.text != verdict.cause
        and delay.at.pipeline != verdict.pipeline
    ):
        found.append(delay.text if shows_errors else delay.public_text)
    return found


def cause_line(verdict: Verdict) -> str:
    """The cause on one line, with the next step."""
    if verdict.failure is None or not (error := verdict.failure.error).kind:
        return verdict.cause
    place = f"In {error.place}: " if error.place else ""
    details = f" ({error.details_text})" if error.details else ""
    return f"{place}{error.summary.removesuffix('.')}{details}. Next: {error.hint}"


def timeline(failure: Failure, now: float | None = None) -> str:
    """As in `failing since 2026-03-01 14:02 UTC, when revision 2 began. Attempt 5 follows in 80 s.`"""
    now = time.time() if now is None else now
    return f"{onset(failure)}. {_outlook(failure, now)}".strip()


def onset(failure: Failure) -> str:
    """Since when it fails, and in which revision."""
    revision, since, began = failure.error.revision or 1, failure.since, failure.revision_at
    text = "failing" if since is None else f"failing since {_clock(since)}"
    if revision == 1:
        return text
    if since is None or began is None:
        return f"{text}, in revision {revision}"
    if failure.began_with_revision and failure.may_be_code:
        return f"{text}, when revision {revision} began"
    return f"{text}. Revision {revision} began at {_clock(began)}"


def _outlook(failure: Failure, now: float) -> str:
    if failure.is_given_up:
        return "No attempt follows, because of restart_attempts_max."
    if failure.following is None:
        return "The driver is retrying." if failure.attempt is None else f"Attempt {failure.attempt} is in progress."
    wait_s = math.ceil(failure.following.at - now)
    return f"Attempt {failure.following.number} {f'follows in {wait_s} s' if wait_s > 0 else 'is due'}."


def _clock(seconds: float) -> str:
    """With its date, so that every option for a time takes it."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def error_text(error: ErrorRecord, indent: int = 0) -> str:
    """The query, the user's frames, the error with its details, and the next step."""
    query = f"query {error.query}" if error.query else ""
    lines = [] if error.frames else [wrapped(query, indent)]
    for number, frame in enumerate(error.frames):
        lines.append(wrapped(f"{query}, {frame.place}" if query and not number else frame.place, indent))
        lines.append(wrapped(frame.source, indent + 4))
    lines.append(wrapped(error.summary, indent))
    lines.append(wrapped(error.details_text, indent))
    lines.append(wrapped(error.hint and f"Next: {error.hint}", indent))
    return "\n".join(filter(None, lines))


def wrapped(text: str, indent: int = 0, *, keeps_words: bool = False) -> str:
    """Fold one paragraph. Its later lines are indented further. With `keeps_words`, a long word stays whole."""
    margin = " " * indent
    return textwrap.fill(
        printable(text),
        COLUMNS,
        initial_indent=margin,
        subsequent_indent=f"{margin}  ",
        break_on_hyphens=False,
        break_long_words=not keeps_words,
    )
