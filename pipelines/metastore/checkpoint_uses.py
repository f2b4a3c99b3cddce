"""Which checkpoint each query on Spark has used, and what it means if its next start does not find it.

This is stored with the desired state, so it is in the command log and outlives the disks of a machine.

    in use      the checkpoint is expected, so a start without it that would do harm rebuilds it, or fails
    released    a person has stopped the pipeline since, and may have deleted it on purpose
    missed      a driver has found this checkpoint gone, or another one of the pipeline; no stop releases it
    disposable  the script itself deletes it, or makes it with `tempfile`
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any

# The field of the desired state.
CHECKPOINTS = "checkpoints"
IN_USE, RELEASED, MISSED, DISPOSABLE = "in use", "released", "missed", "disposable"


class Cause(StrEnum):
    """Why the desired state changes: by an ordinary start or stop, by `recover`, at the end of a run, or for the
    preview of an undo.
    """

    COMMAND = "command"
    RECOVERY = "recovery"
    FINISH = "finish"
    PREVIEW = "preview"


@dataclass(frozen=True)
class CheckpointUse:
    """A query's checkpoint. All but `state` is empty until a driver from 0.8.0 on has started the query.

    location: a hash of its URL, which may hold a secret.
    query_id: the id that Spark has stored in it, which a driver first saw at the Unix time `since`.
    code: for a disposable one instead, the fingerprint of the script that has disposed of it.
    start_id: that of the query's last start, if its sink has no log. It is stored before the start reaches Spark.
    rebuilt_as: the last batch id that a driver has given it in a rebuild. A copy that ends earlier is outdated.
    is_suspect: `recover` has asked the next start to check its state.
    root: a hash of the default location below which it is. Empty if the script names its location.
    """

    state: str = IN_USE
    location: str = ""
    query_id: str = ""
    since: float = 0.0
    code: str = ""
    start_id: str = ""
    rebuilt_as: int | None = None
    is_suspect: bool = False
    root: str = ""


Uses = Mapping[str, CheckpointUse]


def uses_of(script: Mapping[str, Any] | None, desired: Mapping[str, Any]) -> Uses:
    """An entry for each query on Spark, from a pipeline's stored script and desired state."""
    stored = desired.get(CHECKPOINTS, {})
    names = (query["name"] for query in (script or {}).get("queries", ()) if not query.get("stages"))
    return {name: CheckpointUse(**stored.get(name, {})) for name in names}


def with_uses(desired: Mapping[str, Any], uses: Uses) -> dict[str, Any]:
    """The desired state with these entries."""
    others = {name: value for name, value in desired.items() if name != CHECKPOINTS}
    stored = {name: asdict(use) for name, use in uses.items() if use != CheckpointUse()}
    return {**others, CHECKPOINTS: stored} if stored else others


def after_start(uses: Uses, cause: Cause, *, was_stopped: bool, is_scheduled: bool) -> Uses:
    """The entries once the pipeline is marked as running. A scheduled one is meant to run between its runs too."""
    if cause is Cause.RECOVERY:
        expected = _changed(uses, RELEASED, to=IN_USE)
        return {name: replace(use, is_suspect=bool(use.location)) for name, use in expected.items()}
    # Not at the stop, which an earlier release may have made.
    return _changed(uses, IN_USE, to=RELEASED) if was_stopped and not is_scheduled else uses


def after_stop(uses: Uses, cause: Cause, *, is_scheduled: bool) -> Uses:
    """The entries once the pipeline is marked as stopped."""
    return _changed(uses, IN_USE, to=RELEASED) if is_scheduled and cause is Cause.COMMAND else uses


def after_report(uses: Uses, query: str, use: CheckpointUse) -> Uses:
    """The entries once a driver has reported this one.

    A driver ends at the first checkpoint that it misses. The others have probably gone with it, so a stop during the
    repair must not release them.
    """
    if use.state == MISSED and uses.get(query, CheckpointUse()).state != MISSED:
        uses = _changed(uses, IN_USE, RELEASED, to=MISSED)
    return {**uses, query: use}


def _changed(uses: Uses, *states: str, to: str) -> Uses:
    return {name: replace(use, state=to) if use.state in states else use for name, use in uses.items()}
