"""Finds the point at which Spark can take over a script's query: the end of its last trigger. It only reads."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY, identity_of, sink_identity
from pipelines.engine.clock import is_unfinished
from pipelines.metastore.deploy import DeployedStage, log_of, require_unchanged
from pipelines.operators.base import REPEAT, TRIGGER
from pipelines.operators.rerouting.tasks import Page
from pipelines.reads.as_of import past_version
from pipelines.reads.store_reader import entries_of
from pipelines.scripts.compiler.task_counts import definition_of
from pipelines.scripts.compiler.watermark_clock import USED, WATERMARK
from pipelines.sources.replays import ReplayReader
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin
from statestore.log.batch_log import Planned


@dataclass(frozen=True)
class ExportPoint:
    """The end of a query's last trigger.

    planned: the trigger's last batch in the first stage, with the source offsets and the processing time.
    query_id, batch_id: how an external sink knows the query and the trigger. A Kafka sink needs neither.
    watermark_ms: the query's watermark in the trigger, and `next_watermark_ms` that for the following one.
    """

    planned: Planned
    query_id: str
    batch_id: int
    watermark_ms: int
    next_watermark_ms: int


def export_point(chain: Sequence[DeployedStage], settings: Settings) -> ExportPoint:
    """Read the point from the batch logs of the query's stages. Raises `InvalidInput` unless its trigger is delivered."""
    first, last, admin = chain[0], chain[-1], Admin(settings.kafka_config())
    for each in chain:
        require_unchanged(each, admin)
    logs = [log_of(each, settings).driver_log() for each in chain]
    is_delivered = last.stage.kind == DELIVERY
    planned, progress = logs[0].planned, logs[-2 if is_delivered else -1].finished.progress
    where = {"pipeline": first.pipeline, "query": first.stage.query}
    hint = f"run `rollforward run {first.pipeline} --until-end`, and export again"
    if planned is not None and (
        REPEAT in planned.marks
        or any(past.done != planned.batch or is_unfinished(past.finished.progress) for past in logs)
    ):
        raise InvalidInput("the query's last trigger is not delivered", **where, hint=hint)
    if planned is None or USED not in progress:
        raise InvalidInput("the query has not run since it was deployed or reset", **where, hint=hint)
    replays = ReplayReader(first.pipeline, first.stage, first.identity, admin, settings.kafka_config())
    replays.advance_to(planned)
    if replays.waiting() is not None:
        raise InvalidInput("the query has not processed the dead letters that were replayed", **where, hint=hint)
    # After a rewind there is no such mark, and the next trigger's number follows the batch's.
    trigger = planned.marks.get(TRIGGER, planned.batch)
    if is_delivered:
        query_id = sink_identity(last.pipeline, last.stage.name, admin)
        batch_id = definition_of(last.stage).get("first_batch", 0) + trigger
    else:
        query_id, batch_id = identity_of(first.identity), max(0, trigger)
    return ExportPoint(planned, query_id, batch_id, progress[USED], progress[WATERMARK])


def stored_pages(chain: Sequence[DeployedStage], point: ExportPoint, settings: Settings) -> Iterator[Page]:
    """Yield the entries of all stages at the point. They are rebuilt from snapshots and changelogs, in a temporary folder."""
    for deployed in chain:
        if deployed.stage.stores:
            with past_version(deployed, settings, batch=point.planned.batch) as version:
                for spec in deployed.task_specs(settings.states):
                    for entries in entries_of(version.task(spec), spec.store):
                        yield entries.column(0), entries.column(1)
                    version.close()
