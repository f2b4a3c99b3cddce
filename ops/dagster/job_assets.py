"""The job asset of each pipeline. Materializing it starts the pipeline; its metadata links to the other operations.

Stop and recover are not assets, so "Materialize all" never interrupts a pipeline. Each link opens the launchpad of a
job with the configuration filled in. That needs no job per pipeline, which keeps the code location quick to load.
"""

from collections.abc import Iterator, Sequence

import dagster as dg
from pydantic import Field

from ops.dagster import status
from ops.dagster.catalogue import program_metadata
from ops.dagster.deployed import Deployed, current, deployed
from ops.dagster.failure import Failures, as_dagster_failure
from ops.dagster.jobs import RECOVER_OP, START_TIMEOUT, STOP_OP, start_driver
from ops.dagster.links import revisions_entry
from ops.dagster.maintenance import SNAPSHOT_OP, snapshot_pipelines
from ops.dagster.project import listed_pipelines
from ops.dagster.replacing import REPLACE_OP, replace_pipeline
from ops.dagster.rescaling import RESCALE_OP, rescale_pipeline
from ops.dagster.run_launcher import require_lasting_machine
from ops.dagster.runs import RECOVER_JOB, STOP_JOB
from ops.dagster.verification import VERIFY_OP, VERIFY_PIPELINE_JOB
from ops.machine.environment import settings_now
from ops.observability.launchpad import REWIND_JOB, REWIND_OP, launchpad_link
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import set_desired_state
from pipelines.metastore.registry import RUNNING


class StartConfig(dg.Config):
    """Run configuration for materializing the assets that start pipelines: how long to wait for the start."""

    timeout_s: float = Field(default=900.0, description=START_TIMEOUT)


def job_assets(pipelines: Sequence[Deployed], configured: Settings) -> list[dg.AssetsDefinition]:
    """Build one Dagster multi-asset with an asset per pipeline. Materializing such an asset starts its pipeline."""
    by_key = {pipeline.outline.keys.job: pipeline for pipeline in pipelines}
    about = "Passes while the pipeline is running. It is an error if the pipeline is failing or stopped."

    if not by_key:
        return []
    listed = listed_pipelines(configured)

    @dg.multi_asset(
        name="start_pipelines",
        specs=[_spec(pipeline, configured, is_listed=pipeline.name in listed) for pipeline in pipelines],
        check_specs=[dg.AssetCheckSpec(status.CHECK, asset=key, description=about) for key in by_key],
        can_subset=True,
    )
    def start_pipelines(
        context: dg.AssetExecutionContext, config: StartConfig
    ) -> Iterator[dg.MaterializeResult[None] | dg.AssetCheckResult]:
        settings, failures = settings_now(), Failures(context.log)
        checked = {check.asset_key for check in context.selected_asset_check_keys}
        with as_dagster_failure(), current(settings) as registry:
            for key in sorted(context.selected_asset_keys | checked):
                pipeline, starts = by_key[key], key in context.selected_asset_keys
                with failures.of(pipeline.name):
                    # Raises for a pipeline that was dropped after the definitions were loaded.
                    pipeline = deployed(registry.pipeline(pipeline.name))
                    if starts:
                        context.log.info(f"Starting {pipeline.name}")
                        require_lasting_machine(context.instance)
                        set_desired_state(pipeline.name, RUNNING, settings, registry)
                        start_driver(context.log, registry, pipeline.name, timeout_s=config.timeout_s)
                    now = status.current_verdicts(settings, registry, context.instance, [pipeline])[pipeline.name]
                    if starts:
                        metadata = status.job_metadata(pipeline, now)
                        yield dg.MaterializeResult(
                            asset_key=key, metadata=metadata, data_version=dg.DataVersion(now.state.value)
                        )
                    if key in checked:
                        yield dg.AssetCheckResult(asset_key=key, **status.running_check(now))
            failures.raise_first()

    return [start_pipelines]


def _spec(pipeline: Deployed, settings: Settings, *, is_listed: bool) -> dg.AssetSpec:
    one: dict[str, object] = {"pipeline": pipeline.name}
    stop = launchpad_link(STOP_JOB, STOP_OP, one)
    recover = launchpad_link(RECOVER_JOB, RECOVER_OP, one)
    snapshot = launchpad_link(snapshot_pipelines.name, SNAPSHOT_OP, {"pipelines": [pipeline.name]})
    verify = launchpad_link(VERIFY_PIPELINE_JOB, VERIFY_OP, one)
    preview = launchpad_link(replace_pipeline.name, REPLACE_OP, {**one, "dry_run": True})
    replace = launchpad_link(replace_pipeline.name, REPLACE_OP, one)
    tasks = max((stage.tasks for stage in pipeline.stages if not stage.stateless), default=1)
    rescale = launchpad_link(rescale_pipeline.name, RESCALE_OP, {**one, "tasks": tasks, "dry_run": False})
    rewind = launchpad_link(REWIND_JOB, REWIND_OP, {**one, "at": ""})
    operations = {
        "stop": f"[Stop]({stop}) it after the current batch.",
        "recover": f"[Recover]({recover}) it: replace a failed driver and restore its stores.",
        "snapshot": f"[Snapshot]({snapshot}) its stores.",
        "verify": f"[Verify]({verify}) its stores against what was committed.",
        "rescale": f"[Rescale]({rescale}) it: enter another number of `tasks`.",
        "replace": f"[Replace]({replace}) its code by the project's, or [Preview]({preview}) what that would do.",
        "rewind": f"[Rewind]({rewind}) it: enter a time as `at`. A preview comes first.",
    }
    has_points, has_stores = settings.snapshot_config() is not None, pipeline.outline.has_stages
    can_work = {
        "snapshot": has_stores and has_points,
        "verify": has_stores,
        "rescale": any(not stage.stateless for stage in pipeline.stages),
        "replace": is_listed,
        "rewind": has_points,
    }
    return dg.AssetSpec(
        pipeline.outline.keys.job,
        # The catalog shows a description as plain text, and on the asset's page it would push the status down.
        description="The streaming job. Materialize it to start it. Links below its status stop, recover and change it.",
        group_name=pipeline.name,
        kinds={"spark"},
        skippable=True,
        metadata={
            **{label: dg.MetadataValue.md(text) for label, text in operations.items() if can_work.get(label, True)},
            "code": program_metadata(pipeline.outline.program),
            status.REVISION: pipeline.revision,
            status.REVISIONS: revisions_entry(pipeline),
            "deployed at": dg.MetadataValue.timestamp(pipeline.deployed_at),
        },
    )
