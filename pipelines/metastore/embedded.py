"""Opens the metastore in the calling process for a single statement or read. It needs Kafka, but no API server."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import structlog

from pipelines.config.settings import Settings
from pipelines.metastore.checkpoint_uses import Cause, after_start, after_stop
from pipelines.metastore.degraded import Fault
from pipelines.metastore.foreground_marker import remove_markers
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.revisions import GitCommit
from pipelines.metastore.schedules import BackfillSchedule, schedule_of
from pipelines.metastore.statement import DEPLOY, Statement, deploy_script, start_pipeline, stop_pipeline
from pipelines.metastore.validate import DESIRED, RUNNING, STOPPED, check
from statestore.errors import Unavailable

if TYPE_CHECKING:
    from pipelines.metastore.reader import MetastoreReader
    from pipelines.metastore.service import Metastore, Outcome

log = structlog.get_logger()
# Read-only commands wait this long for an unreachable broker, and then show the definitions already applied.
SHORT_TIMEOUT_S = 3.0


@contextmanager
def metastore(settings: Settings) -> Iterator[Metastore]:
    """Open a metastore, and close it on exit."""
    # Imported late, because only a writer needs SQL's planner.
    from pipelines.metastore.service import Metastore

    with closing(Metastore(settings)) as opened:
        yield opened


def _reader(settings: Settings) -> closing[MetastoreReader]:
    # Imported late, so that the Kafka client is loaded only when the log is used.
    from pipelines.metastore.reader import MetastoreReader

    return closing(MetastoreReader(settings))


def execute(statement: Statement, settings: Settings, key: str | None = None) -> Outcome:
    """Open the metastore in this process, run one statement, and close it."""
    # Reject an invalid statement even without Kafka, unless its columns may have to be inferred first.
    if not _may_infer_columns(statement):
        check(statement, settings.tasks)
    with metastore(settings) as opened:
        return opened.execute(statement, key)


def _may_infer_columns(statement: Statement) -> bool:
    if statement.kind != DEPLOY:
        return False
    # Only a command with SQL should wait for its parser to load.
    from pipelines.sql.planner.inference import names_schema_format

    return names_schema_format(statement.text)


def deploy(
    sql: str,
    pipeline: str,
    settings: Settings,
    registry: Registry,
    *,
    origin: str = "",
    backfill: BackfillSchedule | None = None,
    replaces: bool = False,
    allow_differences: tuple[str, ...] = (),
    git: GitCommit | None = None,
) -> tuple[PipelineDefinition, bool]:
    """Deploy a SQL file as a pipeline, through a metastore in this process.

    Returns its definition and whether anything changed. Raises the errors of `Metastore.execute`.
    """
    statement = deploy_script(sql, pipeline, origin=origin, backfill=backfill, replaces=replaces)
    outcome = execute(replace(statement, allow_differences=allow_differences, git=git), settings)
    return registry.pipeline(pipeline), outcome.changed


def stored_schedule(registry: Registry, pipeline: str) -> BackfillSchedule | None:
    """The pipeline's backfill schedule, if it has one. Raises `InvalidInput` if the stored one is damaged."""
    with registry.engine.connect() as connection:
        return schedule_of(Snapshot(connection).get(DESIRED, pipeline))


def set_desired_state(
    pipeline: str,
    desired: str,
    settings: Settings,
    registry: Registry,
    *,
    for_now: bool = False,
    quickly: bool = False,
    cause: Cause = Cause.COMMAND,
) -> bool:
    """Set the pipeline's desired state. Returns False if it already has that state.

    It then writes nothing, unless the `cause` changes what the loss of a checkpoint means (`checkpoint_uses.py`).

    If the log is degraded or unreachable, a start succeeds only for a pipeline last known to be running. A stop, or the
    start of a stopped pipeline, raises `MetastoreDegraded` or `Unavailable`. With `quickly`, stopping a pipeline last
    known to be stopped fails after the short `SHORT_TIMEOUT_S`.

    A start also keeps the pipeline running after any `rollforward run` with this home directory exits. That command
    itself passes `for_now` to avoid this.
    """
    if desired == STOPPED:
        _catch_up_before_stop(pipeline, settings, registry, quickly=quickly)
    else:
        refresh(settings)
        if not for_now:
            remove_markers(settings.home, pipeline)
    row = registry.pipeline(pipeline)
    # A stop during a rescale keeps that from starting the pipeline again.
    has_state = row.desired == desired and not row.resumes and not row.awaits_undo
    if has_state and cause is not Cause.PREVIEW and _keeps_checkpoints(row, cause):
        return False
    statement = start_pipeline(pipeline, cause) if desired == RUNNING else stop_pipeline(pipeline, cause)
    return execute(statement, settings).changed and not has_state


def _keeps_checkpoints(row: PipelineDefinition, cause: Cause) -> bool:
    """Whether setting the pipeline's desired state once more leaves its `checkpoints` as they are."""
    uses, is_scheduled = row.checkpoints, row.start_schedule is not None
    if row.desired == RUNNING:
        return after_start(uses, cause, was_stopped=False, is_scheduled=is_scheduled) == uses
    return after_stop(uses, cause, is_scheduled=is_scheduled) == uses


def _catch_up_before_stop(pipeline: str, settings: Settings, registry: Registry, *, quickly: bool) -> None:
    """Apply the metastore's newest commands from Kafka before stopping a pipeline.

    A pipeline last known to be stopped may have been started since.
    """
    try:
        require_current(with_short_timeout(settings) if quickly else settings)
    except Unavailable:
        # A running pipeline's stop statement is still tried, because it has a longer timeout than this read.
        if not quickly or registry.pipeline(pipeline).desired == STOPPED:
            raise


def require_current(settings: Settings) -> None:
    """Apply the metastore's newest commands from Kafka, so that no data is deleted based on stale definitions.

    Does nothing if Kafka is not configured. Raises `MetastoreDegraded`, `NotAMember` or `Unavailable`.
    """
    if not settings.bootstrap_servers:
        return
    with _reader(settings) as opened:
        fault = opened.refresh()
        if fault is not None:
            raise fault.error(opened.log.topic_name)
        opened.require_member()


def with_short_timeout(settings: Settings) -> Settings:
    """A copy of the settings for read-only use, with the request timeout capped at `SHORT_TIMEOUT_S`."""
    return settings.model_copy(update={"request_timeout_s": min(SHORT_TIMEOUT_S, settings.request_timeout_s)})


def refresh(settings: Settings) -> Fault | None:
    """Apply the metastore's newest commands from Kafka, if it is configured and answers quickly.

    Returns what is wrong with the command log, if anything. This is for reads. Operations that delete or overwrite data
    use `require_current`.
    """
    if not settings.bootstrap_servers:
        return None
    try:
        with _reader(with_short_timeout(settings)) as opened:
            return opened.refresh()
    except Unavailable as error:
        log.warning("command log is unreachable; using the definitions in the local database", error=str(error))
        return None
