"""The one line that says why a pipeline needs attention, with or without the text of its error."""

from ops.observability.states import FAILED, Health
from ops.observability.verdict import Verdict
from ops.terminal.output import counted, printable
from statestore.errors import Fault

_CHARS_MAX = 400
_FAULTS = {
    Fault.AUTHENTICATION: "Kafka or another dependency rejects the credentials.",
    Fault.AUTHORIZATION: "Kafka or another dependency denies access.",
    Fault.TLS: "A TLS connection to Kafka or another dependency fails.",
    Fault.THROTTLING: "A quota is slowing it down.",
    Fault.UNREACHABLE: "Kafka or another dependency does not answer.",
}


def short_cause(verdict: Verdict) -> str:
    """The verdict's cause without an error's details. Empty for a healthy pipeline."""
    if verdict.health is Health.OK:
        return ""
    cause = printable(verdict.problem.summary)
    return cause if len(cause) <= _CHARS_MAX else f"{cause[:_CHARS_MAX]}…"


def public_cause(verdict: Verdict) -> str:
    """A cause for the read-only token. It takes no text from an error, which can quote records and code."""
    if verdict.health is Health.OK:
        return ""
    if verdict.health is Health.STOPPED:
        return "It processes no records until you start it."
    if verdict.delay is not None and verdict.cause == verdict.delay.text:
        return verdict.delay.public_text
    if verdict.undo is not None and verdict.undo.is_running and verdict.health is Health.WARNING:
        return f"The undo is at {verdict.undo.text}."
    if verdict.fault is not None:
        cause = _FAULTS[verdict.fault]
    elif verdict.health is Health.FAILING:
        cause = "It has no working driver." if verdict.state == FAILED else "An error is blocking its progress."
    elif letters := sum((verdict.dead_letters or {}).values()):
        cause = f"{counted(letters, 'dead letter')} in the last 24 hours."
    else:
        cause = "Input is waiting." if verdict.lag.offsets else ""
    return f"{cause} `rollforward status` has the details.".strip()
