"""The backfills whose corrections a rewind undoes."""

from __future__ import annotations

from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import Registry


def backfills_since(registry: Registry, pipeline: str, query: str, at_ms: int) -> tuple[tuple[int, int], ...]:
    """The time ranges, in ms, that backfills may have corrected in the query's own sink since `at_ms`.

    Ranges that overlap or touch are merged, so a week of hourly backfills is one range.
    """
    rows = Recomputes(registry.engine).active_since(pipeline, query, since=at_ms / 1000)
    merged: list[tuple[int, int]] = []
    for from_ms, to_ms in sorted((row.from_ms, row.to_ms) for row in rows if not row.options.get("destination")):
        if merged and from_ms <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], to_ms)
        else:
            merged.append((from_ms, to_ms))
    return tuple(merged)
