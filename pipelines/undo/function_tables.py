"""Decides what a rewind does to the tables that `--writes` declares for a query's function, at a deploy or on its own line."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from pipelines.config.masking import without_secrets
from pipelines.metastore.function_tables import targets_since, unknown_commands_since
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.targets import is_declarable
from pipelines.scripts.compiler.lineage import target_location
from pipelines.scripts.deployment.declared_tables import PROMISE, WRITES, writes_option
from pipelines.scripts.deployment.definition import QueryRecord, Script
from pipelines.scripts.deployment.lineage import (
    definitions_with,
    names_table,
    possible_queries,
    stream_readers,
)
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.scala import active
from pipelines.tables.base import (
    IS_FOLLOWED,
    LATER_POINT,
    OWN_STAMPS,
    TABLES,
    FunctionMark,
    Mark,
    is_of_function,
    owner_of,
)
from pipelines.tables.declared import DeclaredTable
from pipelines.tables.owner import stamps_of
from pipelines.undo.aliases import aliases_of
from pipelines.undo.calls import Scope
from pipelines.undo.found import FoundQuery
from pipelines.undo.points import mark_of
from pipelines.undo.sink_plan import Effect, SinkPlan, TablePlan, Undeclared
from pipelines.undo.sinks import (
    OUTSIDE_STREAMS,
    check_table,
    has_changed_since,
    lost_edits_of,
    owner_name,
    require_unread,
    with_lost_edits,
)
from statestore.errors import InvalidInput
from statestore.snapshots.points import RestorePoint

RESTORED = "its declared tables are restored"
_UNFOLLOWED = "the writes of its function since that point are not all on record"


def with_promised(found: FoundQuery, promised: Sequence[str]) -> FoundQuery:
    """The query as if its deploy had declared these tables too. Raises `InvalidInput` if that would have been rejected."""
    if not promised:
        return found
    with active(found.session):
        tables = [DeclaredTable(found.session, given) for given in promised]
        for table in tables:
            if reason := table.why_not_restorable():
                message = f"{WRITES} takes only Delta tables and folders that a rewind can restore"
                raise InvalidInput(message, table=table.given, reason=reason, hint="a path needs a slash")
        locations = [without_secrets(target_location(found.session, each.ref)) for each in tables]
    declared = tuple(dict.fromkeys([*found.record.declared_tables, *locations]))
    return replace(found, record=replace(found.record, declared_tables=declared))


def is_declared(body: PipelineBody, record: QueryRecord) -> bool:
    """Whether the code that will replay, whose `record` this is, or the deployed code declares any table."""
    deployed = (each for each in Script.from_json(body["script"]).queries if each.name == record.name)
    return any(each.declared_tables for each in (record, *deployed))


def lacks_marks(point: RestorePoint) -> bool:
    """Whether the tables of its function may have held a part of the next call, so that they could not be marked."""
    return (mark := mark_of(point)) is not None and mark.get(IS_FOLLOWED) is False


def require_followed(point: RestorePoint) -> None:
    """Raise `InvalidInput` unless the point allows a promise that is made only now."""
    if not _is_followed(point):
        hint = f"release 0.8.0 recorded only declared tables, and a plain sink has none; {LATER_POINT}, or leave out {WRITES}"
        raise InvalidInput(f"{WRITES} comes too late for this point", query=point.query, reason=_UNFOLLOWED, hint=hint)


def declared_since(body: PipelineBody, record: QueryRecord, point: RestorePoint) -> list[str]:
    """The locations that any revision since the point has declared. `record` is that of the code that will replay.

    There are none unless it `is_declared`. Raises `InvalidInput` for another target.
    """
    is_plain_mark = (mark := mark_of(point)) is not None and not is_of_function(mark)
    if is_plain_mark or not is_declared(body, record):
        return []
    targets = targets_since(body, record.name, point.revision)
    declared = list(dict.fromkeys([*record.declared_tables, *targets.declared]))
    if undeclared := [each for each in targets.undeclared if each not in declared]:
        if not all(map(is_declarable, undeclared)):
            hint = (
                f"no rewind can take that back; to keep all its rows, leave out {WRITES} (at a deploy: {WRITES} ''), "
            )
            hint += "and rewind with --allow-repeats"
        elif _is_followed(point):
            hint = f"add {writes_option(record.name, [*declared, *undeclared])}"
        else:
            hint = f"add each Delta table to {WRITES} with `deploy --replace`"
        message = "the function has written to a target that is not declared"
        raise InvalidInput(message, query=record.name, targets=", ".join(undeclared), hint=hint)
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
    marks = {each: _mark_of(found, registry, point, each, scope.queries) for each in declared}
    if not any(marks.values()):
        warning = f"the point has no mark of {', '.join(declared)}, so nothing is restored"
        return replace(unrestored, warnings=(warning, *unrestored.warnings))
    tables, checks, warnings = [], {}, [f"{WRITES} promises {PROMISE}", OUTSIDE_STREAMS]
    for location, mark in marks.items():
        if mark is None:
            tables.append(TablePlan(location))
            continue
        checked, of_table = check_table(found, mark)
        require_unread(found, registry, location, mark, scope.readers, checked)
        tables.append(TablePlan(location, checked.text, with_lost_edits(mark, checked)))
        checks[location] = checked
        warnings += of_table
    return SinkPlan(
        Effect.REMOVED,
        unrestored.sink,
        RESTORED,
        tuple(dict.fromkeys(warnings)),
        tables=tuple(tables),
        differences=tuple(reason for each in checks.values() for reason in each.differences),
        changes_columns=any(each.changes_columns for each in checks.values()),
        lost_edits=tuple(text for each in checks.items() for text in lost_edits_of(*each)),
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


def with_undeclared(
    plan: SinkPlan, found: FoundQuery, registry: Registry, body: PipelineBody, point: RestorePoint, scope: Scope
) -> SinkPlan:
    """The plan of a function whose rows would come twice, with what it has written, and whether `--writes` would help."""
    targets = targets_since(body, point.query, point.revision)
    if not (seen := [*targets.declared, *targets.undeclared]):
        return plan
    if not all(map(is_declarable, seen)):
        return replace(plan, undeclared=Undeclared(seen, "only Delta tables and appends to folders can be restored"))
    if not _is_followed(point):
        return replace(plan, undeclared=Undeclared(seen, _UNFOLLOWED))
    rows = definitions_with(registry, found.row)
    readers = [each.name for location in seen for each in stream_readers(rows, location)]
    try:
        promised = with_promised(found, seen)
        declared = declared_since(body, promised.record, point)
        tried = check_tables(promised, registry, point, declared, scope._replace(readers=readers), plan)
    except InvalidInput as rejected:
        return replace(plan, undeclared=Undeclared(seen, str(rejected.fields.get("reason", rejected.message))))
    except CALL_ERRORS:
        return replace(plan, undeclared=Undeclared(seen, "they cannot be read by these locations"))
    name = f"{found.row.name}.{point.query}"
    changed = (each.location for each in tried.tables if each.mark and has_changed_since(promised, each.mark))
    needs = {
        "--downstream": any(each.name not in scope.readers for at in changed for each in stream_readers(rows, at)),
        f"--allow-lost-edits {name}": bool(tried.lost_edits),
        f"--allow-differences {name}": bool(tried.differences),
        "--allow-repeats": with_unknown_commands(tried, body, point).has_unknown_writes,
    }
    return replace(plan, undeclared=Undeclared(seen, flags=[flag for flag, is_needed in needs.items() if is_needed]))


def _function_mark(point: RestorePoint) -> FunctionMark | None:
    return mark if (mark := mark_of(point)) is not None and is_of_function(mark) else None


def _is_followed(point: RestorePoint) -> bool:
    return (mark := _function_mark(point)) is not None and mark.get(IS_FOLLOWED, False)


def _mark_of(
    found: FoundQuery, registry: Registry, point: RestorePoint, location: str, rewound: Collection[str]
) -> Mark | None:
    """What the table or folder held at the point; None if that is not known."""
    if (stored := _function_mark(point)) is None:
        return None
    own = owner_of(stored)
    own[OWN_STAMPS] = _own_stamps(found.row, point.query, rewound, location, aliases_of(found, registry, location))
    mark = next((each for each in stored[TABLES] if each["location"] == location), None)
    with active(found.session):
        table = DeclaredTable(found.session, location if mark is None else mark["url"])
        # What had no log at the point may have become a folder of files.
        if mark is not None and (mark.get("version") != -1 or not table.is_folder()):
            return {**mark, **own}
        return {**table.mark_since(own, owner_name(found)), "location": location} if _is_followed(point) else None


def _own_stamps(
    row: PipelineDefinition, query: str, rewound: Collection[str], location: str, aliases: Collection[str]
) -> list[str]:
    """The pipeline's stamp counts only if each of its other functions is rewound too, and does not write this table."""
    others = [each for each in possible_queries(row) if each.declared.sink.is_batch_function and each.name != query]
    is_shared = any(names_table(output, location, aliases) for each in others for output in each.outputs)
    are_rewound = all(f"{row.name}.{each.name}" in rewound for each in others)
    own, of_pipeline = stamps_of(f"{row.name}/{query}")
    return [own, of_pipeline] if are_rewound and not is_shared else [own]
