"""The job that moves a pipeline's state to another number of tasks."""

from typing import Any

import dagster as dg
from pydantic import Field

from ops.dagster.deployed import opened
from ops.dagster.failure import as_dagster_failure
from ops.dagster.project import reload_location
from ops.dagster.run_launcher import require_lasting_machine
from ops.dagster.runs import progress_log, tag_preview, tag_run
from ops.machine.environment import settings_now
from pipelines.config.settings import TASKS_MAX

RESCALE_OP = "rescale"
# The time grows with the state, and an interrupted rescale starts from the beginning.
_TAGS = {"rollforward/managed": "true", "dagster/max_retries": "0", "dagster/max_runtime": "86400"}


class RescaleConfig(dg.Config):
    """Options of the job that rescales a pipeline."""

    pipeline: str = Field(description="Name of a deployed pipeline.")
    tasks: int = Field(description=f"Number of tasks of each stateful stage, from 1 to {TASKS_MAX}.")
    dry_run: bool = Field(default=False, description="Only estimate the pause.")


@dg.op(name=RESCALE_OP, description="Moves a pipeline's state to another number of tasks, and restarts it if it runs.")
def rescale_op(context: dg.OpExecutionContext, config: RescaleConfig) -> dict[str, Any]:
    """Rescale the pipeline, or with `dry_run` estimate the pause. The output has the fields of the command's JSON."""
    # Loading the definitions must not load Kafka's and RocksDB's libraries.
    from ops.rescaling.apply import apply_rescale
    from ops.rescaling.estimate import estimate
    from ops.rescaling.plan import plan_rescale

    name = config.pipeline
    settings = settings_now()
    on_progress = progress_log(context)
    with as_dagster_failure(), opened(settings) as registry:
        if config.dry_run:
            tag_preview(context, name)
        proposal = plan_rescale(settings, registry, name, config.tasks, on_progress)
        expected = estimate(registry, proposal)
        notices = list(proposal.plan.notices)
        for query, why in proposal.unchanged.items():
            context.log.info(f"Query {query} {why}")
        if expected.queries:
            context.log.info(f"Estimated pause: {expected.pause_s:.0f} s")
        report = expected.to_json()
        if not config.dry_run:
            if proposal.row.is_wanted:
                require_lasting_machine(context.instance)
            # Tag the run, so that the reconcile sensor and alerts do not act on the pipeline meanwhile.
            tag_run(context, name)
            try:
                applied = apply_rescale(settings, registry, proposal, on_progress)
            finally:
                # The pipeline has its new tasks even if their driver has failed.
                if registry.pipeline(name).revision != proposal.row.revision:
                    reload_location(context, settings)
            report = applied.to_json()
            notices += applied.notices
    for notice in notices:
        context.log.warning(notice)
    result = "dry run" if config.dry_run else "rescaled" if report["queries"] else "unchanged"
    context.log.info(f"{name} is rescaled" if result == "rescaled" else f"No query was rescaled ({result})")
    numbers = {field: value for field, value in report.items() if isinstance(value, int | float)}
    context.add_output_metadata({"result": result, **numbers, "queries": dg.MetadataValue.json(report["queries"])})
    return {**config.model_dump(), **report, "unchanged": proposal.unchanged, "notices": notices}


@dg.job(
    executor_def=dg.in_process_executor,
    tags=_TAGS,
    description="Changes a pipeline's number of tasks, like `rollforward rescale`. Its job asset links here.",
)
def rescale_pipeline() -> None:
    """The Dagster job that rescales one pipeline."""
    rescale_op()
