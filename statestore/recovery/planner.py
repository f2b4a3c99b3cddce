"""Picks a recovery strategy: estimates the cost of each, rejects the incorrect ones and takes the cheapest."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from enum import Enum
from typing import Any

from statestore.config import TaskSpec
from statestore.errors import Unrecoverable
from statestore.local.checkpoint import ChangelogPosition
from statestore.recovery import checks as hazards
from statestore.recovery.facts import Found, SnapshotFound

# If the local store can catch up within this time, snapshots are not considered.
_SHORT_REPLAY_S = 2.0
# The timeout for listing snapshots when they are needed only as evidence of data loss in Kafka.
_LOOK_S = 5.0


class Way(Enum):
    """A recovery strategy. If costs are equal, the one listed first wins."""

    NOTHING = "nothing"
    ROLL_BACK = "roll back"
    ROLL_FORWARD = "roll forward"
    SNAPSHOT = "snapshot"
    FULL_REPLAY = "full replay"


@dataclass(frozen=True)
class Option:
    """One strategy with its estimated cost in `seconds`, `bytes` to download and `records` to replay.

    refused: the reason that the strategy cannot be used, or empty if it can.
    start: the first changelog offset to replay.
    snapshot: the key of the manifest to restore.
    """

    way: Way
    refused: str
    detail: str = ""
    seconds: float = 0.0
    bytes: int = 0
    records: int = 0
    start: int = 0
    snapshot: str = ""
    chosen: bool = False

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "way": self.way.value, "seconds": round(self.seconds, 3)}

    def text(self) -> str:
        """A line for the log: the estimated cost, if there is one, and whether the strategy was chosen or why not."""
        verdict = "chosen" if self.chosen else self.refused or "possible"
        if self.refused and not self.detail:
            return f"{self.way.value}: {verdict}"
        return f"{self.way.value}: {self.seconds:.1f} s, {self.bytes} bytes, {self.records} offsets: {verdict}"


@dataclass(frozen=True)
class RecoveryPlan:
    """The strategy that was chosen for one task, and the reason.

    start, end: the changelog offsets to replay; `end` is exclusive.
    seconds, bytes: the estimated duration and download size.
    snapshot: the key of the manifest to restore.
    ways: all the strategies that were considered.
    """

    task: str
    way: Way
    reason: str
    batch: int
    start: int
    end: int
    discard_local: bool
    seconds: float = 0.0
    bytes: int = 0
    snapshot: str = ""
    ways: tuple[Option, ...] = ()

    def to_json(self) -> dict[str, Any]:
        """The plan as a JSON object. `offsets` is an upper bound on the number of records to replay."""
        fields = {name: value for name, value in vars(self).items() if name != "seconds"}
        return {
            **fields,
            "way": self.way.value,
            "offsets": self.end - self.start,
            "estimated_seconds": round(self.seconds, 3),
            "ways": [option.to_json() for option in self.ways],
        }


def plan_recovery(spec: TaskSpec, found: Found) -> RecoveryPlan:
    """Choose the cheapest correct strategy. If there is none, raises `Unrecoverable` with the reason for each."""
    if found.position is None:
        discard = found.checkpoint is not None or bool(found.problem)
        reason = "local store matches no committed batch" if discard else "no batch has been committed yet"
        return RecoveryPlan(spec.name, Way.NOTHING, reason, -1, 0, 0, discard)
    committed = found.position.stores[spec.store.name]
    hazards.require_changelog(spec, found, committed)
    options = _options(spec, found, committed)
    possible = [option for option in options if not option.refused]
    if not possible:
        reasons = "; ".join(f"{option.way.value}: {option.refused}" for option in options)
        raise Unrecoverable(
            "no recovery strategy can restore the committed state",
            task=spec.name,
            batch=found.position.batch,
            ways=reasons,
            hint="restore the changelog topic or a snapshot from a backup, or deploy the query under another name",
        )
    order = list(Way)
    best = min(possible, key=lambda option: (option.seconds, order.index(option.way)))
    return _plan(spec, found, committed, best, options)


def every_way(spec: TaskSpec, found: Found) -> tuple[Option, ...]:
    """Every strategy with its cost or rejection, to explain a failed recovery. Empty before the task's first commit."""
    if found.position is None:
        return ()
    committed = found.position.stores[spec.store.name]
    try:
        hazards.require_changelog(spec, found, committed)
    except Unrecoverable as error:
        return none_because(error)
    return tuple(_options(spec, found, committed))


def none_because(error: Unrecoverable) -> tuple[Option, ...]:
    """Every strategy, each rejected with the message of an error that rules out all of them."""
    return tuple(Option(way, error.message) for way in Way)


def _options(spec: TaskSpec, found: Found, committed: ChangelogPosition) -> list[Option]:
    return [*_local(spec, found, committed), *_snapshots(spec, found, committed), _full(found, committed)]


def patience_with_snapshots_s(spec: TaskSpec, found: Found) -> float:
    """The timeout for listing snapshots, or 0 if they need not be listed.

    Listing costs more than a short replay, so it is skipped then. If a snapshot could be the cheapest strategy, there
    is no timeout. If snapshots could only show that Kafka has lost data, the timeout is short, so that unreachable
    storage does not block a recovery that does not need it.
    """
    if _may_need_snapshots(spec, found):
        return math.inf
    return _LOOK_S if found.may_lack_positions else 0.0


def _may_need_snapshots(spec: TaskSpec, found: Found) -> bool:
    if found.position is None:
        return False
    committed = found.position.stores[spec.store.name]
    if found.checkpoint is None or hazards.why_not_local(spec, found, committed):
        return True
    return found.rates.replay_s(committed.offset - found.checkpoint.stores[spec.store.name].offset) > _SHORT_REPLAY_S


def _plan(
    spec: TaskSpec, found: Found, committed: ChangelogPosition, best: Option, options: list[Option]
) -> RecoveryPlan:
    assert found.position is not None
    local_refused = hazards.why_not_local(spec, found, committed)
    keeps_local = best.way in (Way.NOTHING, Way.ROLL_BACK, Way.ROLL_FORWARD)
    reason = best.detail
    if not keeps_local:
        reason = f"{local_refused or 'catching up the local store would be slower'}: {best.detail}"
    return RecoveryPlan(
        spec.name,
        best.way,
        reason,
        found.position.batch,
        best.start,
        committed.offset,
        not keeps_local,
        seconds=best.seconds,
        bytes=best.bytes,
        snapshot=best.snapshot,
        ways=tuple(_shown(option, best) for option in options),
    )


def _shown(option: Option, best: Option) -> Option:
    """The option as it is reported: marked as chosen, or with the reason that it was not."""
    if option is best:
        return Option(**{**vars(option), "chosen": True})
    if option.refused:
        return option
    return Option(**{**vars(option), "refused": f"slower than {best.way.value}"})


def _local(spec: TaskSpec, found: Found, committed: ChangelogPosition) -> list[Option]:
    """The strategies that keep the local store: nothing, roll back and roll forward."""
    assert found.position is not None
    refused = hazards.why_not_local(spec, found, committed)
    if refused:
        return [Option(way, refused) for way in (Way.NOTHING, Way.ROLL_BACK, Way.ROLL_FORWARD)]
    assert found.checkpoint is not None
    local, batch = found.checkpoint.stores[spec.store.name], found.checkpoint.batch
    end = committed.offset
    if batch < found.position.batch:
        behind = f"store is at batch {batch}, and the last committed batch is {found.position.batch}"
        records = end - local.offset
        forward = Option(
            Way.ROLL_FORWARD, "", behind, found.rates.replay_s(records), records=records, start=local.offset
        )
        return [Option(Way.NOTHING, behind), Option(Way.ROLL_BACK, behind), forward]
    up_to_date = "store is at the committed batch"
    back = Option(Way.ROLL_BACK, "" if found.leftovers else "there is nothing to roll back", start=end)
    back = Option(
        **{
            **vars(back),
            "detail": f"{up_to_date}, with files left by an interrupted restore: {', '.join(found.leftovers)}",
        }
    )
    nothing = Option(
        Way.NOTHING, "an interrupted restore left files to remove" if found.leftovers else "", up_to_date, start=end
    )
    return [nothing, back, Option(Way.ROLL_FORWARD, f"{up_to_date}: there is nothing to apply")]


def _snapshots(spec: TaskSpec, found: Found, committed: ChangelogPosition) -> list[Option]:
    """Options for the snapshots, newest first, up to the first usable one.

    Older ones would only need a longer replay.
    """
    if not found.snapshots:
        return [Option(Way.SNAPSHOT, found.snapshots_problem or "snapshots were not checked")]
    options: list[Option] = []
    for offered in found.snapshots:
        options.append(_snapshot(spec, offered, found, committed))
        if not options[-1].refused:
            break
    return options


def _snapshot(spec: TaskSpec, offered: SnapshotFound, found: Found, committed: ChangelogPosition) -> Option:
    manifest = offered.manifest
    if manifest is None or offered.refused:
        return Option(Way.SNAPSHOT, offered.refused, snapshot=offered.key)
    refused = hazards.why_not_snapshot(spec, manifest, found, committed)
    if refused:
        return Option(Way.SNAPSHOT, refused, snapshot=offered.key, bytes=manifest.total_bytes)
    start = manifest.stores[spec.store.name].offset
    records = committed.offset - start
    return Option(
        Way.SNAPSHOT,
        "",
        f"snapshot of batch {manifest.batch}" + (f" and {records} offsets after it" if records else ""),
        found.rates.restore_s(manifest.total_bytes, offered.scheme) + found.rates.replay_s(records),
        bytes=manifest.total_bytes,
        records=records,
        start=start,
        snapshot=offered.key,
    )


def _full(found: Found, committed: ChangelogPosition) -> Option:
    records = max(0, committed.offset - found.changelog_first)
    return Option(
        Way.FULL_REPLAY,
        hazards.why_not_full(found),
        "the whole changelog",
        found.rates.full_replay_s(records),
        records=records,
        start=found.changelog_first,
    )
