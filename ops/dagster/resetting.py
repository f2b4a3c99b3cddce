"""The jobs that reset a pipeline's offsets, or bootstrap it from the archive. Users start them from the launchpad.

Both need a stopped pipeline, and are dry runs unless its name is repeated in `confirm`. Each query's reset is
transactional, so a killed run can be repeated.
"""

from typing import TYPE_CHECKING, Any, Literal

import dagster as dg
from pydantic import Field

from ops.dagster.deployed import current
from ops.dagster.failure import as_dagster_failure
from ops.dagster.run_launcher import require_lasting_machine
from ops.dagster.runs import tag_preview, tag_run
from ops.drivers import control
from ops.machine.environment import settings_now
from pipelines.metastore.embedded import set_desired_state
from pipelines.metastore.registry import RUNNING
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from pipelines.admin.reset import Target

RESET_OP, BOOTSTRAP_OP = "reset", "bootstrap"
_TAGS = {"rollforward/managed": "true", "dagster/max_retries": "0", "dagster/max_runtime": "7200"}
_CONFIRM = "Repeat the pipeline's name to apply the change. Otherwise the run is a dry run."


class BootstrapConfig(dg.Config):
    """Options of the job that starts a new pipeline from the archive."""

    pipeline: str = Field(description="Name of a deployed pipeline that has never run.")
    confirm: str = Field(default="", description=_CONFIRM)


class ResetConfig(dg.Config):
    """Options of the job that resets a pipeline, including where its input starts again."""

    pipeline: str = Field(description="Name of a stopped pipeline.")
    to: Literal["earliest", "latest", "history", "time", "offsets"] = Field(
        description="Where to start reading. `history` is the start of the archive, `time` needs `at_ms`, and `offsets` needs `offsets`."
    )
    at_ms: int = Field(default=0, description="For `to: time`: Unix time in milliseconds.")
    offsets: dict[str, int] = Field(
        default={},
        description="For `to: offsets`: the offset of each partition. Other partitions start at their earliest offset.",
    )
    query: str = Field(default="", description="Reset only this query. Empty means all queries.")
    confirm: str = Field(default="", description=_CONFIRM)


@dg.op(name=RESET_OP, description="Empties a stopped pipeline's stores and moves its input offsets.")
def reset_op(context: dg.OpExecutionContext, config: ResetConfig) -> list[dict[str, Any]]:
    """Empty a stopped pipeline's stores and move its input offsets. Without `confirm`, this is a dry run."""
    # Loading the definitions must not import the Kafka and RocksDB libraries.
    from ops.actions.reset import reset_all

    tag_run(context, config.pipeline)
    if dry_run := config.confirm != config.pipeline:
        tag_preview(context, config.pipeline)
    settings = settings_now()
    with as_dagster_failure(), current(settings) as registry:
        target = _target(config)
        done = reset_all(registry, settings, config.pipeline, config.query or None, target, dry_run=dry_run)
    return _report(context, config.pipeline, [one.to_json() for one in done], dry_run=dry_run)


def _target(config: ResetConfig) -> Target:
    """Convert the reset job's config to the position where the input starts again, such as a time or given offsets.

    Raises `InvalidInput` if `to` is "time" or "offsets" and that value is missing, since its default would reprocess
    everything.
    """
    from pipelines.admin.reset import Target
    from statestore.log.batch_log import slot_of_label

    if config.to == "time":
        if config.at_ms <= 0:
            raise InvalidInput("at_ms is missing", to=config.to, hint="set at_ms to a Unix time in milliseconds")
        return Target(at_ms=config.at_ms)
    if config.to == "offsets":
        if not config.offsets:
            raise InvalidInput("offsets is missing", to=config.to, hint='set offsets, for example {"0": 1200}')
        return Target(offsets={slot_of_label(partition): offset for partition, offset in config.offsets.items()})
    return Target(config.to)


@dg.op(name=BOOTSTRAP_OP, description="Starts a new pipeline from the archive, followed by the source topic.")
def bootstrap_op(context: dg.OpExecutionContext, config: BootstrapConfig) -> list[dict[str, Any]]:
    """Start a new pipeline from the oldest archived record. Without `confirm`, this is a dry run."""
    from ops.actions.reset import bootstrap_all

    tag_run(context, config.pipeline)
    if dry_run := config.confirm != config.pipeline:
        tag_preview(context, config.pipeline)
    settings = settings_now()
    with as_dagster_failure(), current(settings) as registry:
        if not dry_run:
            require_lasting_machine(context.instance)
        done = bootstrap_all(registry, settings, config.pipeline, dry_run=dry_run)
        if not dry_run:
            set_desired_state(config.pipeline, RUNNING, settings, registry)
            pid = control.launch(settings, registry, config.pipeline, timeout_s=900.0)
            context.log.info(f"The pipeline is running; its driver has pid {pid}")
    return _report(context, config.pipeline, [one.to_json() for one in done], dry_run=dry_run)


def _report(
    context: dg.OpExecutionContext, pipeline: str, done: list[dict[str, Any]], *, dry_run: bool
) -> list[dict[str, Any]]:
    if dry_run:
        context.log.info(f"Dry run: nothing was changed. To apply it, set confirm to {pipeline}")
    for one in done:
        context.log.info(f"{one}")
    metadata: dict[str, Any] = {str(one["query"]): dg.MetadataValue.json(one) for one in done}
    context.add_output_metadata({"dry run": dry_run, **metadata})
    return done


@dg.job(
    executor_def=dg.in_process_executor,
    tags=_TAGS,
    description="Resets a stopped pipeline to given offsets or a given time.",
)
def reset_pipeline() -> None:
    """The Dagster job that resets a stopped pipeline's state and offsets."""
    reset_op()


@dg.job(
    executor_def=dg.in_process_executor,
    tags=_TAGS,
    description="Starts a new pipeline with all history, including the archive.",
)
def bootstrap_pipeline() -> None:
    """The Dagster job that starts a new pipeline from the archive."""
    bootstrap_op()


RESET_JOBS = [reset_pipeline, bootstrap_pipeline]
