"""The module that Dagster's webserver and daemon load: `dagster-webserver -m ops.dagster.definitions`.

Assets are read from the metastore when the code location loads, so a new pipeline appears at the next reload
(`ops.actions.dagster_reload`, or the button in Dagster). Sensors read the metastore at every tick and need no reload. Loading
starts no process, and needs neither Java nor Kafka.
"""

from pathlib import Path

import dagster as dg
from sqlalchemy.exc import SQLAlchemyError

from ops.dagster import old_runs, overview
from ops.dagster.alerts import alerts
from ops.dagster.archive import archive_assets
from ops.dagster.backfill import backfill_assets
from ops.dagster.backfill_job import backfill_pipeline
from ops.dagster.backfill_partitions import backfill_partitions
from ops.dagster.backfill_schedules import backfill_schedules, scheduled_backfill
from ops.dagster.batches import observe_batches
from ops.dagster.catalogue import pipeline_assets, unreachable_metastore
from ops.dagster.check_sensor import evaluate_checks
from ops.dagster.dead_letters import dead_letter_checks, observe_dead_letters
from ops.dagster.deployed import Broken, Deployed, opened, read_deployed, with_outlines
from ops.dagster.drift import drift_checks
from ops.dagster.health import health_checks
from ops.dagster.job_assets import job_assets
from ops.dagster.jobs import JOBS
from ops.dagster.keys import tag_value
from ops.dagster.live import observe_pipelines
from ops.dagster.maintenance import WORK_JOBS, work_schedules
from ops.dagster.project import apply_project, start_schedules
from ops.dagster.reconcile import reconcile
from ops.dagster.replacing import replace_pipeline
from ops.dagster.rescaling import rescale_pipeline
from ops.dagster.resetting import RESET_JOBS
from ops.dagster.snapshots import observe_snapshots, snapshot_assets
from ops.dagster.undoing import revert_pipeline, rewind_pipeline
from ops.dagster.verification import verify_pipeline
from ops.machine.environment import settings_now
from pipelines.config.settings import FILE, Settings
from pipelines.metastore.data_starts import DataStarts
from statestore.errors import InvalidConfig

ALL_JOBS = [
    *JOBS,
    *RESET_JOBS,
    *WORK_JOBS,
    verify_pipeline,
    apply_project,
    replace_pipeline,
    rescale_pipeline,
    revert_pipeline,
    rewind_pipeline,
    old_runs.delete_old_runs,
    scheduled_backfill,
    backfill_pipeline,
]
SENSORS = [
    reconcile,
    observe_pipelines,
    observe_batches,
    observe_snapshots,
    observe_dead_letters,
    evaluate_checks,
    alerts,
    backfill_partitions,
]


def build_definitions(settings: Settings) -> dg.Definitions:
    """The definitions for the currently deployed pipelines. Raises only for invalid settings."""
    try:
        return _with_faults_isolated(settings)
    except (SQLAlchemyError, OSError) as error:
        assets = [overview.SPEC, unreachable_metastore(str(error))]
        return dg.Definitions(assets=assets, jobs=ALL_JOBS, sensors=SENSORS, schedules=_schedules(settings))


def _schedules(settings: Settings) -> list[dg.ScheduleDefinition]:
    return [*work_schedules(settings), old_runs.SCHEDULE]


def _with_faults_isolated(settings: Settings) -> dg.Definitions:
    """Build the Dagster definitions.

    A pipeline whose definitions cannot be built is shown as one asset with its error.
    """
    pipelines, broken = read_deployed(settings)
    pipelines, unshown = with_outlines(pipelines)
    try:
        return _definitions(pipelines, [*broken, *unshown], settings)
    except SQLAlchemyError:
        raise
    except Exception:
        # Building each pipeline alone finds the ones at fault; an error that none of them causes is raised again below.
        faulty = {one.name: one for pipeline in pipelines if (one := _fault(pipeline, settings)) is not None}
    sound = [pipeline for pipeline in pipelines if pipeline.name not in faulty]
    return _definitions(sound, [*broken, *unshown, *faulty.values()], settings)


def _fault(pipeline: Deployed, settings: Settings) -> Broken | None:
    try:
        _definitions([pipeline], [], settings)
    except Exception as error:
        return Broken.of(pipeline.name, error)
    return None


def _definitions(pipelines: list[Deployed], broken: list[Broken], settings: Settings) -> dg.Definitions:
    with opened(settings) as registry:
        starts, backfills = DataStarts(registry.engine), backfill_schedules(registry, pipelines)
    drift, drift_schedules = drift_checks(pipelines)
    health, health_schedules = health_checks(pipelines)
    archive, archive_schedules = archive_assets(pipelines, settings)
    owners = {pipeline.name: pipeline.owners for pipeline in pipelines}
    worked = [
        *job_assets(pipelines, settings),
        *snapshot_assets(pipelines, settings),
        *backfill_assets(pipelines, starts),
        *archive,
    ]
    return dg.Definitions(
        assets=[
            *(_described(spec, settings, owners) for spec in [overview.SPEC, *pipeline_assets(pipelines, broken)]),
            *(asset.map_asset_specs(lambda spec: _described(spec, settings, owners)) for asset in worked),
        ],
        asset_checks=[*drift, *health, *dead_letter_checks(pipelines)],
        jobs=ALL_JOBS,
        schedules=[
            *_schedules(settings),
            *drift_schedules,
            *health_schedules,
            *archive_schedules,
            *backfills,
            *start_schedules(pipelines),
        ],
        sensors=SENSORS,
    )


def _described(spec: dg.AssetSpec, settings: Settings, owners: dict[str, tuple[str, ...]]) -> dg.AssetSpec:
    """A copy of the asset spec with its owners and search tags added."""
    names = {"rollforward/service": settings.service, "rollforward/group": spec.group_name or "none"}
    tags = {tag: tag_value(name) for tag, name in names.items()}
    return spec.replace_attributes(
        owners=list(owners.get(spec.group_name or "") or settings.owners), tags={**spec.tags, **tags}
    )


def _is_configured(settings: Settings) -> bool:
    """Whether anything leads to an installation. This creates no data directory."""
    if settings.bootstrap_servers or settings.model_fields_set & {"home", "metastore_url"} or Path(FILE).exists():
        return True
    # A local stack that is down has left its pipelines here.
    return (settings.home / "metastore.db").exists() and any(read_deployed(settings))


def _unconfigured() -> dg.Definitions:
    """Fail when Dagster loads the definitions. Importing this module still works."""
    raise InvalidConfig(
        "Rollforward's code location found no configuration",
        directory=Path.cwd(),
        hint="Dagster does not change into `working_directory`; set ROLLFORWARD_HOME to your data directory, and "
        f"ROLLFORWARD_CONFIG to your {FILE} if you have one, both as absolute paths",
    )


_settings = settings_now()
defs = build_definitions(_settings) if _is_configured(_settings) else dg.definitions(_unconfigured)
