"""The backfills whose corrections a rewind undoes."""

import json
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import partial
from typing import Any

from pipelines.backfill.point_offsets import PointOffsets
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.recomputes import RecomputeRow, Recomputes
from pipelines.metastore.registry import Registry
from pipelines.plan.rejected_ranges import merged
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.sources.deleted_records import first_offsets
from pipelines.sources.topic import SourceTopic
from statestore.errors import InvalidInput


def backfills_since(registry: Registry, pipeline: str, query: str, at_ms: int) -> tuple[tuple[int, int], ...]:
    """The time ranges, in ms, that backfills may have corrected in the query's own sink since `at_ms`."""
    rows = Recomputes(registry.engine).active_since(pipeline, query, since=at_ms / 1000)
    return _merged(row for row in rows if not row.options.get("destination"))


def owed_backfills(registry: Registry, pipeline: str, query: str, at_ms: int) -> list[tuple[int, int, dict[str, Any]]]:
    """The range and the options of each backfill since `at_ms`, also of those to another destination."""
    rows = Recomputes(registry.engine).active_since(pipeline, query, since=at_ms / 1000)
    distinct = {json.dumps(row.options, sort_keys=True): row.options for row in rows}
    return [
        (start, end, options)
        for _, options in sorted(distinct.items())
        for start, end in _merged(row for row in rows if row.options == options)
    ]


def _merged(rows: Iterable[RecomputeRow]) -> tuple[tuple[int, int], ...]:
    """Ranges that overlap or touch are merged, so a week of hourly backfills is one range."""
    return tuple(merged((row.from_ms, row.to_ms) for row in rows))


def backfill_refusal(
    settings: Settings, registry: Registry, pipeline: str, query: QueryRecord, at_ms: int
) -> InvalidInput | None:
    """The error if a backfill has added older rows to the sink since `at_ms`, and their records may be gone by now.

    The replay does not reach those records, so only the same backfill could bring the rows back.
    """
    rows = Recomputes(registry.engine).active_since(pipeline, query.name, since=at_ms / 1000)
    adding = [row for row in rows if row.counts.get("added") and not row.options.get("destination")]
    oldest = min(adding, key=lambda row: row.from_ms, default=None)
    if oldest is None or oldest.from_ms >= at_ms:
        return None
    stages = deployed_chains(registry.pipeline(pipeline))[query.name] if query.stages else ()
    points = PointOffsets.on_engine(stages[0], settings) if stages else PointOffsets(settings, pipeline, query.name)
    numbers = {each.topic: number for number, each in stages[0].stage.read_inputs.items()} if stages else {}
    for topic in query.topics:
        source = SourceTopic(topic, settings.kafka_config(), accept_loss=False, archive=settings.archive_config())
        source.refresh_metadata()
        positions = partial(points.of, source.topic, numbers.get(topic, -1))
        try:
            first_offsets(query.name, source, source.begins(), oldest.from_ms, positions=positions)
        except InvalidInput:
            ran_at = datetime.fromtimestamp(oldest.finished_at or oldest.asked_at, UTC)
            return InvalidInput(
                "a later backfill has added rows whose source records may be gone, so they could not be computed again",
                query=query.name,
                topic=topic,
                backfilled_at=ran_at.isoformat(timespec="seconds"),
                hint="choose a time after that backfill, and correct the earlier rows with `rollforward backfill`",
            )
    return None
