"""Pipelines as code: the job that deploys the project, and the schedules that start scripts.

The folder comes from the settings, never from a run's configuration. Dagster has no login, and a deploy runs code.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import dagster as dg
from pydantic import Field

from ops.actions.dagster_reload import Reload, reload_local_dagster
from ops.dagster.deployed import Deployed, current
from ops.dagster.failure import Failures, as_dagster_failure
from ops.dagster.jobs import LAUNCH_OP, launch_pipeline
from ops.dagster.maintenance import TAGS
from ops.dagster.run_launcher import require_lasting_machine
from ops.dagster.runs import LAUNCH_JOB, PIPELINE_TAG, run_in_progress
from ops.machine.environment import settings_now
from ops.project.manifest import read_tables
from pipelines.config.settings import Settings
from statestore.errors import InvalidConfig, RollforwardError

# The wait and the start must fit into the launch job's hour.
_SCHEDULED = {"reason": "its schedule", "rescale_wait_s": 2400.0, "waits_for_undo": True}


class ApplyConfig(dg.Config):
    """Options of the job that deploys the project."""

    replace: bool = Field(default=False, description="Give pipelines whose code has changed the new code.")


def project_folder(settings: Settings) -> Path:
    """The configured project directory. Raises `InvalidConfig` if there is none."""
    if settings.project_dir is None:
        raise InvalidConfig("no project is configured", hint="set project_dir, then restart Dagster")
    return settings.project_dir


def listed_pipelines(settings: Settings) -> Collection[str]:
    """The names in the project's `pipelines.toml`; none without a project, or if the file cannot be read."""
    with suppress(RollforwardError, OSError):
        return read_tables(project_folder(settings)).keys()
    return ()


def reload_location(context: dg.OpExecutionContext, settings: Settings) -> None:
    """Reload the local stack's code location. With any other Dagster, log a request to reload it by hand."""
    log_reload(context, reload_local_dagster(settings))


def log_reload(context: dg.OpExecutionContext, done: Reload) -> None:
    """Ask for a reload by hand, unless that is done."""
    if not done.is_loaded:
        context.log.info("Reload this code location to see the changes")


@dg.op(name="apply", description="Deploys every pipeline in the pipelines.toml of `project_dir`.")
def apply_op(context: dg.OpExecutionContext, config: ApplyConfig) -> dict[str, str]:
    """Deploy every pipeline of the project. If one fails, the others are still deployed and the run then fails."""
    # Loading the definitions must not load Kafka's library.
    from ops.project.apply import UNCHANGED, apply_entry
    from ops.project.manifest import read_manifest

    def on_progress(step: str, detail: str) -> None:
        context.log.info(f"{step}: {detail}")

    settings, failures, results = settings_now(), Failures(context.log), {}
    with as_dagster_failure(), current(settings) as registry:
        folder = project_folder(settings)
        if config.replace:
            require_lasting_machine(context.instance)
        for name, entry in read_manifest(folder).items():
            with failures.of(name):
                results[name] = apply_entry(
                    folder, name, entry, settings, registry, replace=config.replace, on_progress=on_progress
                )
                on_progress(name, results[name])
        context.add_output_metadata(results)
        if set(results.values()) - {UNCHANGED}:
            reload_location(context, settings)
        failures.raise_first()
    return results


@dg.job(executor_def=dg.in_process_executor, tags=TAGS, description="Deploys the project, like `rollforward apply`.")
def apply_project() -> None:
    """The Dagster job that deploys the project's pipelines."""
    apply_op()


def _has_no_launch(pipeline: str, context: dg.ScheduleEvaluationContext) -> bool:
    """Whether no run is starting the pipeline now, such as that of an earlier tick which waits for a rescale."""
    run = run_in_progress(context.instance, pipeline)
    return run is None or run.job_name != LAUNCH_JOB


def start_schedules(pipelines: Sequence[Deployed]) -> list[dg.ScheduleDefinition]:
    """A schedule for each script that has a start schedule. A tick does nothing if the script is still running."""
    return [
        dg.ScheduleDefinition(
            name=f"start_{pipeline.name}",
            job=launch_pipeline,
            cron_schedule=schedule["cron"],
            execution_timezone=schedule["timezone"],
            run_config={"ops": {LAUNCH_OP: {"config": {"pipeline": pipeline.name, **_SCHEDULED}}}},
            should_execute=partial(_has_no_launch, pipeline.name),
            tags={PIPELINE_TAG: pipeline.name},
            default_status=dg.DefaultScheduleStatus.RUNNING,
            description=f"Runs the script of {pipeline.name}.",
        )
        for pipeline in pipelines
        if (schedule := pipeline.start_schedule) is not None
    ]
