"""Results whose backfills need only a range, as partitioned assets: materializing partitions backfills them.

A run takes a whole range of partitions and sends one request to the pipeline's driver. If the run is killed, the driver
still finishes the request. The check `equals_stream` passes if rows were compared, and none had to be corrected.
A dry run reports only that check.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import dagster as dg
from pydantic import Field

from ops.dagster import markdown
from ops.dagster.deployed import Deployed, current
from ops.dagster.failure import as_dagster_failure
from ops.dagster.outline import Result as Outlined
from ops.dagster.partitions import BY_DAY, BY_HOUR, Result, results_of
from ops.machine.environment import settings_now
from pipelines.metastore.data_starts import DataStarts
from pipelines.metastore.registry import Registry
from pipelines.plan import Query
from pipelines.plan.backfills import FUNCTION, RANGE, BackfillOptions, BackfillPlan

if TYPE_CHECKING:
    from ops.actions.backfill import BackfillResult

CHECK = "equals_stream"


class BackfillConfig(dg.Config):
    """Options of a backfill."""

    dry_run: bool = Field(default=False, description="Only compare with the stream's result; change nothing.")
    timeout_s: float = Field(default=3600.0, description="Seconds to wait for the driver to finish each table.")
    current_tables: bool = Field(default=False, description="Join with today's rows of a table whose history is gone.")
    allow_differences: list[str] = Field(
        default=[],
        description="Go on although these queries, each as [PIPELINE.]QUERY, may end with other rows: those that "
        "stream from the sink, or the backfilled query if it cannot be recomputed exactly or would undo what others "
        "have done to its sink.",
    )


def backfill_assets(pipelines: Sequence[Deployed], starts: DataStarts | None = None) -> list[dg.AssetsDefinition]:
    """The assets of all results whose backfills need only a range.

    Those with the same partition size share a multi-asset, which loads much faster.
    """
    results = [result for pipeline in pipelines for result in results_of(pipeline, starts)]
    by_size = {size: {result.key: result for result in results if result.size == size} for size in (BY_DAY, BY_HOUR)}
    outlined = {each.outline.keys.tables[one.name]: one for each in pipelines for one in each.outline.results}
    return [_assets(size, found, outlined) for size, found in by_size.items() if found]


def _assets(
    size: str, results: Mapping[dg.AssetKey, Result], outlined: Mapping[dg.AssetKey, Outlined]
) -> dg.AssetsDefinition:
    description = "Passes if the backfill compared rows, and found nothing to correct."

    @dg.multi_asset(
        name=f"compute_{size}",
        specs=[_spec(result, outlined[result.table]) for result in results.values()],
        check_specs=[dg.AssetCheckSpec(CHECK, asset=key, description=description) for key in results],
        backfill_policy=dg.BackfillPolicy.single_run(),
        can_subset=True,
        op_tags={"rollforward/managed": "true", "dagster/max_retries": "0"},
    )
    def computed(
        context: dg.AssetExecutionContext, config: BackfillConfig
    ) -> Iterable[dg.MaterializeResult[None] | dg.AssetCheckResult]:
        window = context.partition_time_window
        period = int(window.start.timestamp() * 1000), int(window.end.timestamp() * 1000)
        for key in sorted(context.selected_asset_keys):
            with as_dagster_failure(), current(settings_now()) as registry:
                done = run_backfill(context.log, registry, results[key].pipeline, results[key].query, period, config)
            check = dg.AssetCheckResult(asset_key=key, check_name=CHECK, **check_fields(done))
            if done.dry_run:
                yield check
            else:
                yield dg.MaterializeResult(asset_key=key, metadata=metadata_of(done), check_results=[check])

    return computed


def _spec(result: Result, live: Outlined) -> dg.AssetSpec:
    plan, topics = result.query, [source.topic for source in live.sources]
    command = f"rollforward backfill {result.pipeline} --query {plan.name} --from … --to … --dry-run"
    effect = "replaces their rows in the sink" if plan.method == RANGE else markdown.text(plan.effect)
    joins_tables = plan.reads.tables or plan.needs_current_tables
    details = {
        "table": plan.name,
        "a backfill": plan.action,
        "upsert key": ", ".join(plan.key),
        "source topic": ", ".join(topics),
        "result topic": live.topic,
        "sink": live.sink,
        "grouped by": ", ".join(column.name for column in live.columns if column.note == "key"),
        "time column": plan.time_column,
    }
    return dg.AssetSpec(
        result.key,
        deps=[result.table],
        partitions_def=result.partitions,
        group_name=f"{result.pipeline}_backfills",
        kinds={"spark", "kafka"},
        skippable=True,
        description=(
            f"Backfills of {markdown.text(plan.name)}. Materializing partitions recomputes them from "
            f"{', '.join(map(markdown.text, topics))} while the pipeline runs, and {effect}. "
            "A filled partition has been backfilled; the live result does not depend on that.\n\n"
            f"Write a range as `{result.example_range}`. Set `dry_run` under *Config* to "
            + ("count the rows only." if plan.method == FUNCTION else "compare only.")
            + (" Set `current_tables` to join with today's rows of a table." if joins_tables else "")
        ),
        metadata={
            **{name: text for name, text in details.items() if text},
            "from the command line": dg.MetadataValue.md(markdown.code(command)),
        },
    )


def run_backfill(
    log: dg.DagsterLogManager,
    registry: Registry,
    pipeline: str,
    query: BackfillPlan | Query,
    period: tuple[int, int],
    config: BackfillConfig,
    *,
    await_driver: bool = False,
) -> BackfillResult:
    """Backfill one query from within a Dagster run, logging its progress.

    Raises `InvalidInput` if the range cannot be recomputed, and `Unavailable` if the driver is not running or does not
    answer, or if a SQL sink does not get the corrections.
    """
    # Loading the definitions must not import the Kafka and RocksDB libraries.
    from ops.operations.backfill import Backfill, ChosenQueries
    from ops.operations.work import Work

    last = ""

    def progress(step: str, detail: str) -> None:
        nonlocal last
        if detail != last:
            last = detail
            log.info(f"{step}: {detail}")

    options = BackfillOptions(current_tables=config.current_tables, allow_differences=tuple(config.allow_differences))
    operation = Backfill(
        *period,
        dry_run=config.dry_run,
        options=options,
        timeout_s=config.timeout_s,
        await_driver=await_driver,
        published=True,
    )
    outcome = operation.run(
        Work(settings_now(), registry, pipeline, progress),
        ChosenQueries([query]),
        on_asked=lambda request: log.info(f"Sent request {request} to the driver of {pipeline}."),
    )
    # The corrections stay committed if only the wait for a sink has failed.
    for done in outcome.done:
        counts = ", ".join(f"{name} {count}" for name, count in done.shown_counts.items())
        log.info(f"{query.name}, {done.period_from} to {done.period_to}: {counts}.")
        if done.warning:
            log.warning(done.warning)
    if outcome.failures:
        raise outcome.failures[0]
    return outcome.done[0]


def metadata_of(done: BackfillResult) -> dict[str, Any]:
    """The metadata of a backfilled partition's materialization.

    The counts cover the whole backfill, not one partition.
    """
    period = {"from": done.period_from, "to (not included)": done.period_to, "dry run": done.dry_run}
    return {**period, "batch": done.batch, **_counts(done)}


def check_fields(done: BackfillResult) -> dict[str, Any]:
    """The result fields of the asset check `equals_stream`, which passes if the backfill found equal rows and no others.

    A correction is the purpose of a backfill, so it is only a warning. So are rows that were not compared.
    """
    counts = done.counts
    differs = done.corrected or counts.get("state")
    if not done.compares_rows:
        rows = (
            "A dry run only counts the rows"
            if done.dry_run
            else "The rows were sent to the query's foreachBatch function"
        )
        doubt = f"{rows}, so how many differ is unknown. Only open state was compared."
    else:
        doubt = "" if differs or counts.get("equal") or counts.get("expired") else "The range has no rows to compare."
    return {
        "passed": not (differs or doubt or counts.get("expired")),
        "severity": dg.AssetCheckSeverity.WARN,
        "metadata": _counts(done),
        "description": markdown.text(done.warning or doubt) or None,
    }


def _counts(done: BackfillResult) -> dict[str, int]:
    """Without `corrected` if that is unknown."""
    return {**done.counts, "corrected": done.corrected} if done.compares_rows else done.counts
