"""Decides what a rewind does to the tables that `--writes` declares for a query's function."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from pipelines.metastore.function_tables import targets_since, unknown_commands_since
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment.definition import QueryRecord, Script
from pipelines.scripts.deployment.lineage import definitions_with, other_writers, possible_queries
from pipelines.tables.base import OWN_STAMPS, TABLES, Mark, is_of_function, owner_of
from pipelines.tables.owner import stamps_of
from pipelines.undo.aliases import aliases_of
from pipelines.undo.calls import Scope
from pipelines.undo.found import FoundQuery
from pipelines.undo.points import mark_of
from pipelines.undo.sink_plan import Effect, SinkPlan, TablePlan
from pipelines.undo.sinks import OUTSIDE_STREAMS, check_table, require_unread
from statestore.errors import InvalidInput
from statestore.snapshots.points import RestorePoint

RESTORED = "its declared tables are restored"
_PROMISE = (
    "--writes promises that the function changes nothing else, keeps no other state, and gives the same tables "
    "whenever it runs and however its input is cut into batches"
)


def declared_since(body: PipelineBody, record: QueryRecord, point: RestorePoint) -> list[str]:
    """The locations that any revision since the point has declared. `record` is that of the code that will replay.

    There are none if neither that code nor the deployed one declares any. Raises `InvalidInput` for another target.
    """
    deployed = (each for each in Script.from_json(body["script"]).queries if each.name == record.name)
    is_plain_mark = (mark := mark_of(point)) is not None and not is_of_function(mark)
    if is_plain_mark or not any(each.declared_tables for each in (record, *deployed)):
        return []
    targets = targets_since(body, record.name, point.revision)
    declared = list(dict.fromkeys([*record.declared_tables, *targets.declared]))
    if undeclared := [each for each in targets.undeclared if each not in declared]:
        raise InvalidInput(
            "the function has written to a target that is not declared",
            query=record.name,
            targets=", ".join(undeclared),
            hint="add each Delta table to --writes with `deploy --replace`; "
            "otherwise remove the declaration with --writes '', and rewind with --allow-repeats",
        )
    return declared


def check_tables(
    found: FoundQuery,
    registry: Registry,
    point: RestorePoint,
    declared: Sequence[str],
    scope: Scope,
    unrestored: SinkPlan,
) -> SinkPlan:
    """The plan for a function's `declared` tables. It changes nothing, and raises `InvalidInput` if one cannot go back.

    unrestored: the plan if the point has no marks.
    """
    row, query, sink = found.row, point.query, mark_of(point)
    stored = sink if sink is not None and is_of_function(sink) else None
    marks = {each["location"]: each for each in (() if stored is None else stored[TABLES])}
    if stored is None or marks.keys().isdisjoint(declared):
        warning = f"the point has no mark of {', '.join(declared)}, so nothing is restored"
        return replace(unrestored, warnings=(warning, *unrestored.warnings))
    own = owner_of(stored)
    own[OWN_STAMPS] = _own_stamps(row, query, scope.queries)
    tables, checks, warnings = [], [], [_PROMISE, OUTSIDE_STREAMS]
    for location in declared:
        if location not in marks:
            tables.append(TablePlan(location))
            continue
        aliases = aliases_of(found, registry, location)
        if others := other_writers(definitions_with(registry, row), location, f"{row.name}.{query}", aliases):
            hint = "give each query a table of its own"
            raise InvalidInput(
                "another query writes a declared table", query=query, table=location, writers=others, hint=hint
            )
        mark: Mark = {**marks[location], **own}
        checked, of_table = check_table(found, mark)
        require_unread(found, registry, location, mark, scope.readers)
        tables.append(TablePlan(location, checked.text, mark))
        checks.append(checked)
        warnings += of_table
    return SinkPlan(
        Effect.REMOVED,
        unrestored.sink,
        RESTORED,
        tuple(dict.fromkeys(warnings)),
        tables=tuple(tables),
        differences=tuple(reason for each in checks for reason in each.differences),
        changes_columns=any(each.changes_columns for each in checks),
    )


def with_unknown_commands(plan: SinkPlan, body: PipelineBody, point: RestorePoint) -> SinkPlan:
    """The plan for a function's declared tables, with what else the function may have written since the point."""
    if not (commands := unknown_commands_since(body, point.query, point.revision)):
        return plan
    warning = (
        f"its function has run the {', the '.join(commands)}; "
        "what that has written outside the declared tables stays, and the replay writes it a second time"
    )
    return replace(plan, warnings=(warning, *plan.warnings), has_unknown_writes=True)


def _own_stamps(row: PipelineDefinition, query: str, rewound: Collection[str]) -> list[str]:
    """The pipeline's stamp counts only if no other function, which stays as it is, can have made such a commit."""
    functions = (each.name for each in possible_queries(row) if each.declared.sink.is_batch_function)
    own, of_pipeline = stamps_of(f"{row.name}/{query}")
    return [own, of_pipeline] if all(f"{row.name}.{name}" in rewound for name in functions) else [own]
