"""The job that backfills one time range of one query. Unlike a partition's launch dialog, a link can fill in its launchpad."""

import dagster as dg
from pydantic import Field

from ops.dagster.backfill import CHECK, BackfillConfig, check_fields, metadata_of, run_backfill
from ops.dagster.checks import keep_visible
from ops.dagster.deployed import Deployed, current, deployed
from ops.dagster.failure import as_dagster_failure
from ops.dagster.partitions import results_of
from ops.dagster.runs import tag_preview
from ops.dagster.times import given_time_ms
from ops.machine.environment import settings_now
from pipelines.metastore.data_starts import DataStarts
from pipelines.metastore.registry import Registry
from pipelines.plan.backfills import BackfillPlan
from statestore.errors import InvalidInput

BACKFILL_JOB, BACKFILL_OP = "backfill_pipeline", "backfill"


class RangeConfig(BackfillConfig):
    """Options of a backfill of one time range."""

    pipeline: str = Field(description="Name of a deployed pipeline.")
    query: str = Field(description="Name of one of its queries.")
    start: str = Field(description="Start of the range, such as 2026-03-01T10:00. Without a zone it is in UTC.")
    end: str = Field(description="End of the range, which is not included.")


@dg.op(name=BACKFILL_OP, description="Recomputes a time range of a query, and corrects its result.")
def backfill_range(context: dg.OpExecutionContext, config: RangeConfig) -> None:
    """Backfill the range, and report that on the query's partitions."""
    with as_dagster_failure(), current(settings_now()) as registry:
        if config.dry_run:
            tag_preview(context, config.pipeline)
        period = given_time_ms("start", config.start), given_time_ms("end", config.end)
        if period[0] >= period[1]:
            raise InvalidInput("time range is empty", hint="`end` is not included, and must be later than `start`")
        pipeline = deployed(registry.pipeline(config.pipeline))
        if (query := pipeline.backfills.get(config.query)) is None:
            hint = f"choose from: {', '.join(pipeline.backfills)}"
            raise InvalidInput("the pipeline has no such query", query=config.query, hint=hint)
        backfill_and_report(context, registry, pipeline, query, period, config)


@dg.job(
    name=BACKFILL_JOB,
    executor_def=dg.in_process_executor,
    tags={"rollforward/managed": "true", "dagster/max_retries": "0"},
    description="Backfills a time range. A pipeline's dead-letter asset links here for each hour that has late rows.",
)
def backfill_pipeline() -> None:
    """The Dagster job that backfills one time range of one query."""
    backfill_range()


def backfill_and_report(
    context: dg.OpExecutionContext,
    registry: Registry,
    pipeline: Deployed,
    query: BackfillPlan,
    period: tuple[int, int],
    config: BackfillConfig,
    *,
    await_driver: bool = False,
) -> None:
    """Backfill from an op that is no asset: evaluate `equals_stream` and, unless it is a dry run, fill the partitions."""
    done = run_backfill(context.log, registry, pipeline.name, query, period, config, await_driver=await_driver)
    metadata = {**metadata_of(done), "run": dg.MetadataValue.dagster_run(context.run_id)}
    for result in results_of(pipeline, DataStarts(registry.engine)):
        if result.query.name != query.name:
            continue
        for partition in () if done.dry_run else result.covered(*period):
            # Not an event of this run: the partition must stay filled when the run is deleted.
            event = dg.AssetMaterialization(result.key, partition=partition, metadata=metadata)
            context.instance.report_runless_asset_event(event)
        keep_visible(
            context.instance, dg.AssetCheckResult(asset_key=result.key, check_name=CHECK, **check_fields(done))
        )
        context.log_event(dg.AssetCheckEvaluation(result.key, CHECK, **check_fields(done)))  # type: ignore[arg-type]
