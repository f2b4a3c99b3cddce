"""Checks that Kafka still has the records that a query would read again after a rewind."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin, Topic
from statestore.runtime.clock import now_ms

# The time that a rewind gets to start the query and read the oldest records. It is at most half of their lifetime.
_MARGIN_MS = 3_600_000
_LATER = "choose a later time"


class TopicInput:
    """One source topic. It asks Kafka for each fact once, so it can check many restore points."""

    def __init__(self, admin: Admin, topic: str, *, can_reset: bool = True) -> None:
        self.name = topic
        self._admin = admin
        self._can_reset = can_reset

    @cached_property
    def found(self) -> Topic | None:
        """The topic's id and partition count; None if it is missing."""
        return self._admin.describe([self.name]).get(self.name)

    @cached_property
    def configs(self) -> dict[str, str]:
        return self._admin.configs(self.name)

    @property
    def is_compacted(self) -> bool:
        return "compact" in self.configs.get("cleanup.policy", "")

    def require(self, offsets: Mapping[int, int], *, removes_rows: bool) -> None:
        """Raise `InvalidInput` unless the records from these offsets on are there. Other partitions start at 0.

        removes_rows: the rewind deletes the records' results, so they must also be safe from compaction and retention.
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
        if removes_rows:
            self._require_from(
                self._uncompacted,
                offsets,
                "source topic is compacted, so the query may not be able to compute the removed rows again",
                "only a time within the topic's min.compaction.lag.ms is safe",
            )
            self._require_from(
                self._unexpiring,
                offsets,
                "source records are about to expire, so the query may not be able to compute the removed rows again",
                f"raise the topic's retention.ms, or {_LATER}",
            )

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
    def _uncompacted(self) -> dict[int, int]:
        if not self.is_compacted:
            return {}
        lag_ms = int(self.configs.get("min.compaction.lag.ms", 0))
        return self._first_safe(lag_ms) if lag_ms else self._ends

    @cached_property
    def _unexpiring(self) -> dict[int, int]:
        retention_ms = int(self.configs.get("retention.ms", -1))
        expires = retention_ms >= 0 and "delete" in self.configs.get("cleanup.policy", "delete")
        return self._first_safe(retention_ms) if expires else {}

    def _first_safe(self, lifetime_ms: int) -> dict[int, int]:
        """Each partition's first record that is not near the end of this lifetime. Brokers stop at its segment."""
        from_ms = now_ms() - lifetime_ms + min(_MARGIN_MS, lifetime_ms // 2)
        return self._admin.at_time(self.name, max(0, from_ms), partitions=self._partitions)
