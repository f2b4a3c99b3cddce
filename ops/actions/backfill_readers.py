"""Finds the queries that stream from what a backfill writes, as far as that shows without Spark.

A script's driver checks its own backfills, because it knows the sink exactly (`pipelines/backfill/scripts/run.py`).
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from pipelines.backfill.readers import Reader, readers_of
from pipelines.config.locations import normalized_location
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.embedded import stored_schedule
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.schedules import BackfillSchedule
from pipelines.plan.backfills import BackfillPlan, backfill_plans
from pipelines.plan.destinations import TOPIC, parse_destination
from pipelines.plan.refs import TableRef
from pipelines.plan.rejected_ranges import allow_flag
from pipelines.plan.sink import SinkPlan
from pipelines.scripts.deployment.lineage import records_of, resolve_queries, sql_sink_folders, sql_sinks_of
from pipelines.tables.formats import format_named
from statestore.errors import InvalidInput


def sql_sink_readers(rows: Sequence[PipelineDefinition], sinks: Sequence[SinkPlan], settings: Settings) -> list[Reader]:
    """The queries that stream from the Delta tables and Parquet folders of these SQL sinks."""
    return [reader for table in sql_sink_folders(sinks, settings) for reader in readers_of(rows, table)]


def allowed_by(
    schedule: BackfillSchedule, rows: Sequence[PipelineDefinition], pipeline: str
) -> tuple[list[str], list[str]]:
    """The deployed queries that a schedule's `allow_differences` names, and a warning for each other name.

    A reader may be deployed after the schedule, or dropped. Neither must fail the schedule's runs.
    """
    found: list[str] = []
    warnings = []
    for name in schedule.allow_differences:
        try:
            found += resolve_queries(rows, pipeline, [name])
        except InvalidInput:
            warnings.append(f"The backfill schedule of {pipeline} allows differences in {name}, which is not deployed.")
    return found, warnings


def reader_warnings(registry: Registry, pipeline: str, settings: Settings) -> list[str]:
    """Warnings about the readers of sinks that a schedule backfills, where the schedule or the reader is the pipeline's."""
    rows = registry.pipelines()
    is_reader = any(record.tables for row in rows if row.name == pipeline for record in records_of(row))
    warnings: list[str] = []
    for row in rows:
        # A damaged schedule is reported for its own pipeline, and never runs.
        with suppress(InvalidInput):
            if (is_reader or row.name == pipeline) and (schedule := stored_schedule(registry, row.name)) is not None:
                warnings += _schedule_warnings(rows, row, schedule, pipeline, settings)
    return list(dict.fromkeys(warnings))


def _schedule_warnings(
    rows: Sequence[PipelineDefinition],
    row: PipelineDefinition,
    schedule: BackfillSchedule,
    pipeline: str,
    settings: Settings,
) -> Iterator[str]:
    allowed, unknown = allowed_by(schedule, rows, row.name)
    if row.name == pipeline:
        yield from unknown
    for plan in schedule.select(backfill_plans((each.stage for each in deployed_stages(row)), row.script).values()):
        backfill = f"A scheduled backfill of {row.name}.{plan.name}"
        for reader in _readers(rows, row, plan, settings):
            if pipeline not in (row.name, reader.pipeline):
                continue
            if reader.needs_appends and reader.name not in allowed:
                yield (
                    f"{backfill} will fail if it has to remove or rewrite rows, because {reader.name} streams from the "
                    f"sink. Give the schedule {allow_flag(reader.name)} to accept that this breaks the stream."
                )
            else:
                yield f"{backfill} may remove or rewrite rows. {reader.effect}"


def _readers(
    rows: Sequence[PipelineDefinition], row: PipelineDefinition, plan: BackfillPlan, settings: Settings
) -> list[Reader]:
    if row.script is None:
        return sql_sink_readers(rows, sql_sinks_of(row, plan.name), settings)
    if not plan.destination:
        outputs = (location for record in records_of(row) if record.name == plan.name for location in record.outputs)
        # A record does not say which format its function writes.
        return [reader for location in outputs for reader in readers_of(rows, TableRef(location, has_versions=True))]
    kind, path = parse_destination(plan.destination)
    if kind == TOPIC:
        return []
    location = normalized_location(f"file://{path}" if path.startswith("/") else path)
    return list(readers_of(rows, TableRef(location, format_named(kind).has_versions)))
