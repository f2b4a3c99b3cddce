"""The driver switch of `deploy --replace`. `pipelines.metastore.replacement` validates and stores the change.

    1 store    one metastore command gives the pipeline its new code
    2 stop     the old driver finishes its current batch, takes a snapshot and exits
    3 start    a new driver continues with the same stores, if the pipeline is marked as running

If this is killed after step 1, the old driver still stops by itself. Dagster or a repeated command starts the new one.
"""

from collections.abc import Collection, Sequence

from ops.drivers import control
from ops.machine.environment import Progress
from pipelines.config.settings import Settings
from pipelines.host.error_record import ErrorRecord
from pipelines.host.next_steps import may_be_code
from pipelines.metastore.deploy import KafkaResources
from pipelines.metastore.embedded import metastore, require_current
from pipelines.metastore.generations import unused_topics
from pipelines.metastore.missing_history import require_history
from pipelines.metastore.pipeline_body import PipelineBody, empty_body
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import RUNNING, PipelineDefinition, Registry
from pipelines.metastore.replacement import require_compatible, sql_changes
from pipelines.metastore.revisions import with_revert_step
from pipelines.metastore.spark_exposure import require_unexposed
from pipelines.metastore.stored_failure import own_error, stored_failure
from pipelines.metastore.trust import is_own
from pipelines.metastore.validate import find_body, state_check
from pipelines.plan.replacement import QueryChange
from statestore.errors import InvalidInput, Unavailable, fault_of
from statestore.failpoints import reach


def current_body(settings: Settings, registry: Registry, pipeline: str) -> PipelineBody:
    """The pipeline's current definition from the command log, or an empty definition if it is not deployed."""
    require_current(settings)
    with registry.engine.connect() as connection:
        return find_body(Snapshot(connection), pipeline) or empty_body()


def sql_file_changes(settings: Settings, registry: Registry, pipeline: str, sql: str) -> list[QueryChange]:
    """What replacing the pipeline's SQL with these statements would do to each query.

    Raises `InvalidInput` if the pipeline is a script.
    """
    # Only a command with SQL should wait for its parser to load.
    from pipelines.metastore.source_schemas import completed

    body = current_body(settings, registry, pipeline)
    if "script" in body:
        raise InvalidInput("SQL cannot replace a PySpark script", pipeline=pipeline, hint="deploy under another name")
    return sql_changes(pipeline, body, completed(sql, settings, body, replaces=True), settings.tasks)[1]


def require_replaceable(
    settings: Settings, registry: Registry, pipeline: str, changes: Sequence[QueryChange], accepted: Collection[str]
) -> None:
    """For a dry run, raise what the metastore would for these changes. `accepted` is from `--allow-differences`."""
    require_unexposed(settings, registry.engine)
    require_compatible(pipeline, changes)
    with registry.engine.connect() as connection:
        snapshot = Snapshot(connection)
        if (body := find_body(snapshot, pipeline)) is not None:
            has_state = state_check(pipeline, snapshot, KafkaResources(settings))
            require_history(pipeline, body, changes, accepted, has_state)


def is_switching(registry: Registry, row: PipelineDefinition) -> bool:
    """Whether the pipeline is marked as running, and no driver has run its latest revision yet."""
    driver = registry.driver(row.name)
    return row.desired == RUNNING and driver is not None and driver.revision not in (None, row.revision)


def switch_driver(
    settings: Settings,
    registry: Registry,
    before: PipelineDefinition,
    on_progress: Progress = lambda _step, _detail: None,
    *,
    timeout_s: float | None = None,
) -> int | None:
    """After a pipeline's code was replaced, stop the old driver, and start a new one if it is marked as running.

    `before` is the definition before the replacement. Returns the driver's pid, if one now runs here or under the
    agent. `timeout_s` limits the wait for the new driver.
    """
    name, driver = before.name, registry.driver(before.name)
    if driver is not None and control.is_on_other_machine(settings, driver):
        # It stops by itself, and is restarted on its own machine.
        return None
    revision = registry.pipeline(name).revision
    # A driver of release 0.1.0 does not record its revision.
    if (before.revision if driver is None or driver.revision is None else driver.revision) != revision:
        reach("replace.stored")
        on_progress(name, "waiting for the old driver to finish its batch")
        control.end_driver(registry, name)
        reach("replace.stopped")
    _delete_discarded(settings, registry, name)
    row = registry.pipeline(name)
    if row.desired != RUNNING or _may_run_with_other_database(settings, registry, name):
        return None
    try:
        return control.launch(settings, registry, name, timeout_s=timeout_s or control.START_S, on_progress=on_progress)
    except Unavailable as error:
        if row.revisions[-1].number <= before.revision or not _may_be_code(registry, row, error):
            raise
        hint = with_revert_step(error.hint, name, row.revisions)
        raise Unavailable(error.message, **error.fields, hint=hint) from None


def _may_run_with_other_database(settings: Settings, registry: Registry, name: str) -> bool:
    """Whether a driver started here could evict one that this machine cannot see, as on a CI host."""
    with registry.engine.connect() as connection:
        return not settings.agent and not is_own(connection, name)


def _may_be_code(registry: Registry, row: PipelineDefinition, error: Unavailable) -> bool:
    """Whether the new revision can be why its driver has not started."""
    driver = registry.driver(row.name)
    cause = None
    if driver is not None and driver.revision == row.revision:
        cause = own_error(driver, stored_failure(driver, row.deployed_at))
    return may_be_code(cause or ErrorRecord(type(error).__name__, str(error)), fault_of(error), has_repeated=False)


def _delete_discarded(settings: Settings, registry: Registry, pipeline: str) -> None:
    """Delete the old topics of queries that have started fresh. If this is not reached, `drift` finds them."""
    if registry.pipeline(pipeline).generation:
        with metastore(settings) as opened:
            opened.clean(unused_topics(pipeline))
