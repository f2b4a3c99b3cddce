"""Deploys a kept revision's code again, as a replacement and so as a new revision.

`plan_revert` makes the checks and changes nothing. `store_revert` is one command of the metastore, which makes them
again. The driver is then switched as after any replacement (`ops.actions.replace`).
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from ops.actions.replace import sql_file_changes, switch_driver
from ops.machine.environment import Progress
from ops.scripts.deploy import Keep, dry_run_script, register_script
from ops.scripts.stored_request import stored_request
from ops.undo.code_difference import CodeDifference, code_difference, kept_revision, stored_sql
from pipelines.config.settings import Settings
from pipelines.metastore.command import PIPELINE
from pipelines.metastore.decide import decide_by_kind
from pipelines.metastore.deploy import KafkaResources
from pipelines.metastore.embedded import execute, require_current
from pipelines.metastore.pipeline_body import StageEntry, StateTopicIds
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import PipelineDefinition, Registry, definition_of
from pipelines.metastore.relations import SnapshotCatalogue
from pipelines.metastore.revisions import Revision
from pipelines.metastore.statement import Job, Statement, deploy_job, deploy_script
from pipelines.plan import Query
from pipelines.plan.replacement import QueryChange
from pipelines.plan.stage import Stage, stage_of
from pipelines.scripts.deployment.definition import Inspection, Request, Script, ScriptFailed
from pipelines.scripts.deployment.lineage import streams_from_tables
from pipelines.scripts.deployment.notices import merged
from pipelines.scripts.deployment.spark_change import require_revertible
from statestore.errors import InvalidInput

_OF_COLUMNS = re.compile(r"\[(UNRESOLVED_|FIELD_NOT_FOUND|ATTRIBUTE_NOT_SUPPORTED|DATATYPE_MISMATCH|INVALID_EXTRACT_)")


@dataclass(frozen=True)
class RevertPlan:
    """A checked revert of the pipeline `row` to the code of `target`. It deploys either `sql` or `script`.

    `after` is the definition that results, if the revert is needed. Stages that it adds have no topic ids yet.
    `difference` is what has changed since the target, and is taken back. `allow_differences` is as at a deploy.
    `remains` is as in an `Inspection`.
    """

    row: PipelineDefinition
    target: Revision
    changes: tuple[QueryChange, ...] = ()
    notices: tuple[str, ...] = ()
    sql: str = field(default="", repr=False)
    script: tuple[Request, Inspection] | None = field(default=None, repr=False)
    after: PipelineDefinition | None = field(default=None, repr=False)
    difference: CodeDifference | None = None
    allow_differences: tuple[str, ...] = ()
    remains: tuple[str, ...] = ()

    @property
    def is_needed(self) -> bool:
        """False if the target's code is the deployed one."""
        return self.target.code != self.row.revisions[-1].code

    def lines(self) -> list[str]:
        """The plan in sentences."""
        name, target = self.row.name, self.target
        if not self.is_needed:
            return [f"{name} already has the code of revision {target.number}."]
        lines = [f"{name} gets the code of revision {target.number} ({target.time_text}, {target.summary})."]
        if self.difference is not None:
            lines.append(
                f"{self.difference.summary()} `rollforward diff {name} --from {target.number}` shows the code."
            )
        for each in self.changes:
            stores = (f"store {store} is {fate}" for store, fate in each.stores.items())
            lines.append("; ".join([f"Query {each.query} is {each.change}", *stores, *each.notes]) + ".")
        return [*lines, *(f"Notice: {notice}." for notice in self.notices)]

    def to_json(self) -> dict[str, Any]:
        return {
            "pipeline": self.row.name,
            "to": self.target.to_json(),
            "changes": [each.to_json() for each in self.changes],
            "difference": self.difference and self.difference.to_json(),
            "warnings": list(self.notices),
        }


def plan_revert(
    settings: Settings,
    registry: Registry,
    pipeline: str,
    *,
    to: int | None = None,
    before: int | None = None,
    keeps_undelivered: bool = False,
    allow_differences: tuple[str, ...] = (),
    keep: Keep | None = None,
) -> RevertPlan:
    """Check a revert to the revision `to`, by default the previous one, or for a rewind to the one that `before` has replaced.

    This runs a script's stored code up to its first wait, in a process that `keep` may take. Raises the errors of a replacement.
    """
    require_current(settings)
    row = registry.pipeline(pipeline)
    target = _replaced_by(row, before) if to is None else kept_revision(row, to)
    plan = RevertPlan(row, target, allow_differences=allow_differences)
    if not plan.is_needed:
        return plan

    if row.script is None:
        _require_own_file(registry, pipeline)
        sql = stored_sql(registry, row, plan.target)
        plan = replace(plan, sql=sql, changes=tuple(sql_file_changes(settings, registry, pipeline, sql)))
    else:
        request = stored_request(settings, registry, row, target, allow_differences)
        request = replace(request, keeps_undelivered=keeps_undelivered, is_rewound=before is not None)
        found, changes = dry_run_script(request, settings, registry, keep)
        require_revertible(pipeline, Script.from_json(row.script), found.script, target.number)
        notices = tuple(map(str, merged(tuple(dict.fromkeys(found.notices)))))
        plan = replace(plan, script=(request, found), changes=tuple(changes), notices=notices, remains=found.remains)
    plan = replace(plan, difference=code_difference(settings, registry, row, plan.target, row.revisions[-1]))
    with registry.engine.connect() as connection:
        accepted = decide_by_kind(_statement(plan), Snapshot(connection), _ReadOnlyResources(settings))
    body = next((change.body for change in accepted.changes if change.kind == PIPELINE), None)
    return plan if body is None else replace(plan, after=definition_of(pipeline, body, None))


@contextmanager
def hinting_at_columns(row: PipelineDefinition, before_revision: int | None) -> Iterator[None]:
    """For the check of the earlier code, which cannot be deployed while a table that it reads has the undone columns."""
    try:
        yield
    except ScriptFailed as error:
        if before_revision is None or not streams_from_tables(row) or not _OF_COLUMNS.search(str(error)):
            raise
        hint = (
            f"if the undone code has changed the columns of a table that the script reads, run `rollforward stop {row.name}`, "
            f"rewind without --revert, run `rollforward revert {row.name} --to {before_revision - 1}`, and start it"
        )
        raise ScriptFailed(error.message, **error.fields, hint=hint) from error


def store_revert(settings: Settings, registry: Registry, plan: RevertPlan) -> PipelineDefinition:
    """Deploy the plan's code, and start no driver. Raises `InvalidInput` if the pipeline has changed since the plan."""
    require_current(settings)
    row = registry.pipeline(plan.row.name)
    if (row.deployed_at, row.revision) != (plan.row.deployed_at, plan.row.revision):
        raise InvalidInput(
            "the pipeline was changed while its revert was checked",
            pipeline=row.name,
            revision=row.revision,
            hint=f"see `rollforward status {row.name}` before you try again",
        )
    if plan.script is not None:
        register_script(*plan.script, row, settings, registry, None)
    elif plan.is_needed:
        execute(_statement(plan), settings)
    return registry.pipeline(row.name)


def revert(
    settings: Settings, registry: Registry, plan: RevertPlan, on_progress: Progress = lambda _step, _detail: None
) -> PipelineDefinition:
    """Deploy the plan's code, and restart the driver with it if the pipeline is marked as running."""
    row = store_revert(settings, registry, plan)
    switch_driver(settings, registry, plan.row, on_progress)
    return row


def _replaced_by(row: PipelineDefinition, number: int | None) -> Revision:
    """The revision before `number`, or before the deployed code. Raises `InvalidInput` unless its code differs."""
    if number is None:
        number, reverts_to = row.revisions[-1].number, row.revisions[-1].reverts_to
        # A command that is repeated must not bring the bad code back.
        if reverts_to is not None:
            raise InvalidInput(
                f"revision {number} is already a revert, to revision {reverts_to}",
                pipeline=row.name,
                hint=f"name a revision with `revert --to`; `rollforward status {row.name}` lists them",
            )
    if number == 1:
        hint = "deploy the right code with --replace; `rewind --before-revision 1` then computes all rows again"
        raise InvalidInput("the first revision has no code before it", pipeline=row.name, hint=hint)
    undone, target = kept_revision(row, number), kept_revision(row, number - 1)
    if undone.number != number:
        raise InvalidInput(
            f"revision {number} is a rescale or an import of state, which changed no code",
            pipeline=row.name,
            deploys=", ".join(str(each.number) for each in row.revisions),
            hint=f"name the deploy to undo; `rollforward status {row.name}` lists them",
        )
    if undone.code == target.code:
        raise InvalidInput(
            f"revision {number} has the same code and launch line as the one before it",
            pipeline=row.name,
            hint="a revert keeps today's variables and tasks, so set those back yourself; "
            "or name a revision with `revert --to`",
        )
    return target


def _require_own_file(registry: Registry, pipeline: str) -> None:
    with registry.engine.connect() as connection:
        snapshot = Snapshot(connection)
        # Other queries are planned with the columns of that stream or table, which only a statement changes.
        if any(relation.query == pipeline.upper() for relation in SnapshotCatalogue(snapshot).all()):
            hint = "run the earlier statement with CREATE OR REPLACE in `rollforward sql`"
            raise InvalidInput("a query of the SQL shell cannot be reverted", pipeline=pipeline, hint=hint)


def _statement(plan: RevertPlan) -> Statement:
    """The replacement. That of a script lacks its files, and is only for the check."""
    if plan.script is None:
        statement = deploy_script(plan.sql, plan.row.name, replaces=True)
    else:
        _, found = plan.script
        statement = deploy_job(plan.row.name, Job(found.script.to_json(), found.stages), replaces=True)
    return replace(statement, reverts_to=plan.target.number, allow_differences=plan.allow_differences)


class _ReadOnlyResources(KafkaResources):
    """Lets the metastore validate a replacement without creating topics, tables or schemas."""

    def prepare_sinks(self, sinks: Sequence[Stage]) -> Sequence[Stage]:
        return sinks

    def register_schemas(self, query: Query) -> None:
        pass

    def create_output(self, pipeline: str, stage: Stage) -> str:
        return ""

    def create_topics(self, pipeline: str, plan: Query | Stage, generation: int = 0) -> StageEntry:
        return {"plan": stage_of(plan).text, "batches_topic_id": "", "changelog_topic_id": ""}

    def create_generation(self, pipeline: str, stage: Stage, old: StageEntry, number: int) -> StateTopicIds:
        return old

    def remove(self, topics: dict[str, str], groups: list[str]) -> list[str]:
        return []
