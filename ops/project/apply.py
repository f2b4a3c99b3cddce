"""Deploys one pipeline of a project. Every step is idempotent, so an interrupted apply is repeated."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from ops.actions.backfill_readers import reader_warnings
from ops.actions.earliest import check_start
from ops.actions.git_commit import commit_of
from ops.actions.replace import current_body, is_switching, sql_file_changes, switch_driver
from ops.machine.environment import Progress
from ops.project.manifest import Entry
from ops.scripts.deploy import deploy_script, script_changes
from pipelines.backfill.scripts.declarations import with_declarations, with_destinations
from pipelines.config.settings import Settings
from pipelines.config.textfiles import read_text
from pipelines.metastore.embedded import deploy, execute
from pipelines.metastore.pipeline_body import DEFAULT_ON_ERROR
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.revisions import require_not_reverted, sql_fingerprint
from pipelines.metastore.source_schemas import completed, pipeline_warnings
from pipelines.metastore.statement import describe_pipeline, schedule_backfill
from pipelines.metastore.timing_warnings import deploy_warnings
from pipelines.plan.replacement import QueryChange
from pipelines.scripts.deployment.declared_tables import READS, WRITES, checked_tables
from pipelines.scripts.deployment.definition import Request
from pipelines.scripts.deployment.file_names import is_uri
from pipelines.scripts.deployment.launch import with_console_script, with_module, with_script_uri, with_submit_line
from pipelines.sql.planner.pipeline import notices_of
from statestore.errors import InvalidInput

DEPLOYED, REPLACED, UPDATED, UNCHANGED = "deployed", "replaced", "updated", "unchanged"


def apply_entry(
    folder: Path,
    name: str,
    entry: Entry,
    settings: Settings,
    registry: Registry,
    *,
    replace: bool,
    on_progress: Progress,
) -> str:
    """Bring the pipeline in line with its manifest entry. Returns `DEPLOYED`, `REPLACED`, `UPDATED` or `UNCHANGED`.

    Raises the errors of `rollforward deploy`. It rejects the code that a revert has taken back, because a project is
    applied whenever any of its pipelines changes.
    """
    before, backfill = registry.find(name), entry.backfill_schedule()
    if entry.is_script:
        request = dataclasses.replace(script_request(folder, name, entry, replace), keeps_revert=True)
        done = deploy_script(request, settings, registry, on_progress, backfill=backfill)
        row, changed = done.row, done.changed
        for notice in done.notices:
            on_progress(name, notice)
    else:
        sql = read_text(folder / entry.file)
        if before is not None and before.revisions[-1].reverts_to is not None:
            text = completed(sql, settings, current_body(settings, registry, name), replaces=True)
            require_not_reverted(name, before.revisions, sql_fingerprint(text))
        accepted = tuple(entry.allow_differences)
        row, changed = deploy(
            sql,
            name,
            settings,
            registry,
            backfill=backfill,
            replaces=replace,
            allow_differences=accepted,
            git=commit_of(folder / entry.file),
        )
        for warning in _sql_warnings(sql, row, settings, registry) if changed else ():
            on_progress(name, warning)
    if before is None:
        check_start(row, settings, registry)
    if backfill is None:
        changed |= execute(schedule_backfill(name, None), settings).changed
    for warning in reader_warnings(registry, name, settings) if changed else ():
        on_progress(name, warning)
    if before is not None and replace and (row.revision != before.revision or is_switching(registry, row)):
        switch_driver(settings, registry, before, on_progress)
    # A script with a schedule first runs at its first tick.
    starts = entry.start and entry.schedule is None
    changed |= execute(describe_pipeline(name, entry.owners, entry.start_schedule(), starts=starts), settings).changed
    if before is None:
        return DEPLOYED
    return REPLACED if row.revision != before.revision else UPDATED if changed else UNCHANGED


def entry_changes(folder: Path, name: str, entry: Entry, settings: Settings, registry: Registry) -> list[QueryChange]:
    """What replacing a deployed pipeline's code with that of its `pipelines.toml` entry would do to each query."""
    if entry.is_script:
        return script_changes(script_request(folder, name, entry, True), settings, registry)
    return sql_file_changes(settings, registry, name, read_text(folder / entry.file))


def replace_entry(
    folder: Path, name: str, entry: Entry, settings: Settings, registry: Registry, on_progress: Progress
) -> Sequence[QueryChange]:
    """Replace a deployed pipeline's code with that of its `pipelines.toml` entry, as `deploy --replace` does.

    Its owners and schedules stay. Returns the change to each query.
    """
    before = registry.pipeline(name)
    changes: Sequence[QueryChange]
    if entry.is_script:
        done = deploy_script(script_request(folder, name, entry, True), settings, registry, on_progress)
        changes = done.changes
        for notice in done.notices:
            on_progress(name, notice)
    else:
        sql = read_text(folder / entry.file)
        changes = sql_file_changes(settings, registry, name, sql)
        row, changed = deploy(
            sql,
            name,
            settings,
            registry,
            replaces=True,
            allow_differences=tuple(entry.allow_differences),
            git=commit_of(folder / entry.file),
        )
        for warning in _sql_warnings(sql, row, settings, registry) if changed else ():
            on_progress(name, warning)
    for warning in reader_warnings(registry, name, settings):
        on_progress(name, warning)
    switch_driver(settings, registry, before, on_progress)
    return changes


def _sql_warnings(sql: str, row: PipelineDefinition, settings: Settings, registry: Registry) -> list[str]:
    """What `rollforward deploy` warns of in a SQL file that it has deployed as `row`."""
    return [*notices_of(sql), *pipeline_warnings(sql, row.sql, settings), *deploy_warnings(row, registry)]


def script_request(folder: Path, name: str, entry: Entry, replace: bool) -> Request:
    """What `rollforward deploy` would be given for the entry of a script."""
    request = Request(
        name,
        (folder / entry.file).resolve(),
        tuple(entry.arguments),
        tuple((folder / each).resolve() for each in entry.py_files),
        tuple((folder / each).resolve() for each in entry.files),
        entry.env,
        entry.require,
        entry.start_from,
        entry.deterministic,
        replaces=replace,
        directory=folder,
        time_columns=(entry.time_column,) if isinstance(entry.time_column, str) else tuple(entry.time_column),
        allow_differences=tuple(entry.allow_differences),
        on_error=entry.on_error or DEFAULT_ON_ERROR,
    )
    request = with_destinations(with_declarations(request, entry.idempotent, None), entry.backfill_into)
    writes, reads = checked_tables(WRITES, entry.writes.items()), checked_tables(READS, entry.reads.items())
    request = dataclasses.replace(request, written_tables=writes, read_tables=reads)
    request = with_submit_line(request, entry.spark_submit)
    if is_uri(entry.file):
        return with_script_uri(request, entry.file)
    if not entry.console_script:
        return with_module(request, entry.module) if entry.module else request
    if installed := with_console_script(request, entry.console_script):
        return installed
    raise InvalidInput("no such console script is installed", console_script=entry.console_script, pipeline=name)
