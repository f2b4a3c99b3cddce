"""Whether Kafka or the archive still has the source records of a backfill's time range."""

from __future__ import annotations

from datetime import UTC, datetime

from pipelines.sources.archive import holds
from pipelines.sources.topic import SourceTopic
from statestore.errors import InvalidInput
from statestore.runtime.clock import now_ms

# By partition.
Offsets = dict[int, int]


def first_offsets(query: str, source: SourceTopic, ends: Offsets, from_ms: int | None, slack_ms: int = 0) -> Offsets:
    """The offset of each partition from which to read to get all records with a timestamp from `from_ms` on, or all.

    `ends` is how far the query has read. `slack_ms` is how much later the backfill's own range begins. Raises
    `InvalidInput` if records that it needs may have been deleted.
    """
    if source.is_compacted():
        raise InvalidInput(
            "source topic is compacted, so a backfill would miss records that the stream has counted",
            query=query,
            topic=source.name,
        )
    # Look up the time before the log start offsets, so that those reveal anything that retention deletes in between.
    found = {} if from_ms is None else source.at_time(max(0, from_ms))
    begins = source.begins()
    starts, gone = begins | found, deleted_before(begins, ends)
    kept_from_ms = source.retained_from_ms(now_ms()) if gone and from_ms is not None else None
    if gone and (kept_from_ms is None or from_ms is None or from_ms < kept_from_ms):
        _require_archived(source, gone, None if kept_from_ms is None else kept_from_ms + slack_ms)
        starts |= dict.fromkeys(gone, 0)
    return starts


def deleted_before(begins: Offsets, ends: Offsets) -> Offsets:
    """The log start offset of each partition that has lost records, and from which the query has read."""
    return {partition: begin for partition, begin in begins.items() if begin > 0 and ends.get(partition, 0) > 0}


def is_archived(source: SourceTopic, gone: Offsets) -> bool:
    """Whether the archive has every record before these offsets."""
    archived = source.archived() if gone else {}
    return all(holds(archived, partition, 0, begin) for partition, begin in gone.items())


def _require_archived(source: SourceTopic, gone: Offsets, kept_from_ms: int | None) -> None:
    """Raise `InvalidInput` unless the archive has every record before the log start offsets in `gone`.

    The first record's timestamp says nothing about deleted records: it may be a late record that followed newer ones.
    `kept_from_ms` is the earliest time that can be backfilled without the archive, or None if that is unknown.
    """
    archived = source.archived()
    for partition, begin in gone.items():
        if not holds(archived, partition, 0, begin):
            first, end = archived.get(partition, (0, 0))
            raise InvalidInput(
                "source records of the time range may have been deleted",
                topic=source.name,
                partition=partition,
                first=begin,
                archived=f"{first}-{end}",
                hint=deleted_hint(kept_from_ms),
            )


def deleted_hint(kept_from_ms: int | None) -> str:
    """What to do if a backfill needs deleted records. `kept_from_ms` is the earliest time that needs none, if known."""
    archive = "set archive_url and run `rollforward archive` before retention deletes records"
    if kept_from_ms is None:
        return archive
    kept_from = datetime.fromtimestamp(kept_from_ms / 1000, UTC).isoformat(timespec="minutes")
    return f"start the backfill at {kept_from} or later; to backfill older ranges, {archive}"
