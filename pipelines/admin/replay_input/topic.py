"""Checks that Kafka still has the records that a query would read again after a rewind."""

from bisect import bisect_left
from collections.abc import Mapping
from functools import cached_property
from itertools import starmap

from pipelines.admin.replay_input.size_retention import bytes_per_offset
from pipelines.admin.replay_input.start import MARGIN_MS, ReplayStart
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin, Topic
from statestore.kafka.offsets import OffsetsGone
from statestore.kafka.reader import Reader
from statestore.runtime.clock import now_ms
from statestore.snapshots.compaction import Compaction, CompactionHistory, strictest
from statestore.snapshots.points import PointStore

_LATER = "choose a later time"
_MINUTE_MS = 60_000
_YEAR_MS = 365 * 86_400_000


class TopicInput:
    """One source topic. It asks Kafka for each fact once, so it can check many restore points.

    `history` has its earlier compaction settings. Without `start`, the replay begins now.
    """

    def __init__(
        self,
        admin: Admin,
        topic: str,
        history: CompactionHistory | None = None,
        start: ReplayStart | None = None,
        *,
        can_reset: bool = True,
    ) -> None:
        self.name = topic
        self._admin = admin
        self._history = history or CompactionHistory()
        self._start = start or ReplayStart(now_ms())
        self._can_reset = can_reset
        self._firsts: dict[int, dict[int, int]] = {}

    @cached_property
    def found(self) -> Topic | None:
        """The topic's id and partition count; None if it is missing."""
        return self._admin.describe([self.name]).get(self.name)

    @cached_property
    def configs(self) -> dict[str, str]:
        return self._admin.configs(self.name)

    def compaction_since(self, at_ms: int | None) -> Compaction | None:
        """The strictest settings from this time until now, or else today's; None if the topic was not compacted."""
        earlier = None if at_ms is None else self._history.since(self.name, at_ms)
        return strictest([Compaction.of(self.configs), earlier])

    def record_compaction(self, points: PointStore | None) -> None:
        """Keep today's settings with the points, so that turning compaction off does not get a rejected rewind through."""
        if points is not None and self.found is not None and (today := Compaction.of(self.configs)) is not None:
            points.record_passing_compaction(self.name, now_ms(), today)

    def require(self, offsets: Mapping[int, int], *, removes_rows: bool, at_ms: int | None = None) -> None:
        """Raise `InvalidInput` unless the records from these offsets on are there. Other partitions start at 0.

        removes_rows: the rewind deletes the records' results, so they must also be safe from compaction and retention.
        at_ms: when the query was at these offsets.
        """
        if self.found is None:
            raise InvalidInput("source topic is missing", topic=self.name, hint="its records cannot be read again")
        if any(at > self._ends.get(partition, 0) for partition, at in offsets.items()):
            raise InvalidInput(
                "source topic was truncated or recreated, so the stored offsets are no longer valid",
                topic=self.name,
                hint=_LATER,
            )
        self._require_from(
            self._begins,
            offsets,
            "source records after this batch were deleted, so the query could not replay them",
            f"{_LATER}, or start over with `rollforward reset`" if self._can_reset else _LATER,
        )
        if not removes_rows:
            return
        if (compaction := self.compaction_since(at_ms)) is not None:
            self._require_uncompacted(offsets, compaction.lag_ms)
        if self._retention_ms is not None:
            self._require_from(
                self._first_safe(self._retention_ms, self._start.at_ms),
                offsets,
                "source records are about to expire, so the query may not be able to compute the removed rows again",
                self._start.explained(f"raise the topic's retention.ms, or {_LATER}"),
            )

    def may_be_compacted(self, offsets: Mapping[int, int], at_ms: int) -> bool:
        """Whether compaction may delete records from these offsets on before the replay, or may have done so."""
        compaction = self.compaction_since(at_ms)
        return compaction is not None and not _has_all_from(self._uncompacted(compaction.lag_ms), offsets)

    def size_risks(self, offsets: Mapping[int, int]) -> list[str]:
        """The reason, if `retention.bytes` may delete records from these offsets on before the replay has read them."""
        if self.found is None or (limit := self._retention("retention.bytes")) is None:
            return []
        reader = Reader(self._admin.config, self._admin)
        # Records are taken to go on arriving as they did within the last margin.
        recent = self._admin.at_time(self.name, now_ms() - MARGIN_MS, partitions=self._partitions)
        margins = 1 + max(0, self._start.at_ms - now_ms()) / MARGIN_MS

        def is_at_risk(partition: int, end: int) -> bool:
            start = offsets.get(partition, 0)
            if start >= end:
                return False
            count = end - start + max(0, end - recent[partition]) * margins
            try:
                return count * bytes_per_offset(reader, self.name, partition, start, end) >= limit
            except OffsetsGone:
                return True

        with reader.reusing_consumers():
            has_risk = any(starmap(is_at_risk, self._ends.items()))
        reason = f"retention.bytes may delete records of {self.name} before the replay reads them, unless you raise it"
        return [reason] if has_risk else []

    def latest_start_ms(self, offsets: Mapping[int, int], at_ms: int) -> int | None:
        """The latest start of the replay for which `require` accepts a removal of rows; None if any would do."""
        compaction = self.compaction_since(at_ms)
        lag_ms = None if compaction is None else compaction.lag_ms
        lifetimes = [each for each in (self._retention_ms, lag_ms) if each is not None]
        if not lifetimes or _has_all_from(self._ends, offsets):
            return None
        starts = range(self._start.at_ms, self._start.at_ms + min(*lifetimes, _YEAR_MS) + _MINUTE_MS, _MINUTE_MS)

        def is_too_late(start_ms: int) -> bool:
            return not all(_has_all_from(self._first_safe(each, start_ms), offsets) for each in lifetimes)

        return starts[max(0, bisect_left(starts, True, key=is_too_late) - 1)]

    def unrecorded_notes(self, at_ms: int) -> list[str]:
        """What the plan of a rewind that removes rows says if the compaction settings at this time are unknown."""
        if self._history.covers(self.name, at_ms):
            return []
        return [f"the point has no compaction settings of {self.name}; if they were stricter then, rows may be lost"]

    def _require_uncompacted(self, offsets: Mapping[int, int], lag_ms: int) -> None:
        today = Compaction.of(self.configs)
        if today is not None and today.lag_ms == lag_ms:
            state, hint = "is compacted", "only a time within the topic's min.compaction.lag.ms is safe"
        else:
            state = f"has been compacted since then, with a min.compaction.lag.ms of {lag_ms}"
            hint = "a new setting does not bring deleted records back; choose a time after that change"
        self._require_from(
            self._uncompacted(lag_ms),
            offsets,
            f"source topic {state}, so the query may not be able to compute the removed rows again",
            self._start.explained(hint) if lag_ms else hint,
        )

    def _uncompacted(self, lag_ms: int) -> dict[int, int]:
        return self._first_safe(lag_ms, self._start.at_ms) if lag_ms else self._ends

    def _require_from(self, firsts: Mapping[int, int], offsets: Mapping[int, int], message: str, hint: str) -> None:
        for partition, first in firsts.items():
            if (wanted := offsets.get(partition, 0)) < first:
                raise InvalidInput(message, topic=self.name, partition=partition, wanted=wanted, first=first, hint=hint)

    @property
    def _partitions(self) -> int:
        return 0 if self.found is None else self.found.partitions

    @cached_property
    def _begins(self) -> dict[int, int]:
        return self._admin.begins(self.name, partitions=self._partitions)

    @cached_property
    def _ends(self) -> dict[int, int]:
        return self._admin.ends(self.name, partitions=self._partitions)

    @cached_property
    def _retention_ms(self) -> int | None:
        """Today's setting is enough, because the first offsets show what an earlier one has deleted."""
        return self._retention("retention.ms")

    def _retention(self, setting: str) -> int | None:
        """None if the setting deletes nothing."""
        limit = int(self.configs.get(setting, -1))
        return limit if limit >= 0 and "delete" in self.configs.get("cleanup.policy", "delete") else None

    def _first_safe(self, lifetime_ms: int, start_ms: int) -> dict[int, int]:
        """Each partition's first record that is not near the end of this lifetime then. Brokers stop at its segment."""
        from_ms = max(0, start_ms - lifetime_ms + min(MARGIN_MS, lifetime_ms // 2))
        if from_ms not in self._firsts:
            self._firsts[from_ms] = self._admin.at_time(self.name, from_ms, partitions=self._partitions)
        return self._firsts[from_ms]


def _has_all_from(firsts: Mapping[int, int], offsets: Mapping[int, int]) -> bool:
    return all(offsets.get(partition, 0) >= first for partition, first in firsts.items())
