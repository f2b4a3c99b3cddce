"""Decides what a rewind does to the tables that `--writes` declares for a query's function, at a deploy or on its own line."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from itertools import starmap

from pipelines.config.masking import without_secrets
from pipelines.metastore.function_tables import other_functions_targets, targets_since, unknown_commands_since
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.registry import Registry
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
from pipelines.undo.query_plan import QueryPlan
from pipelines.undo.reader_needs import DIFFERENCES, DOWNSTREAM, REPEATS, downstream_needs
from pipelines.undo.readers import why_not_taken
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
_UNFOLLOWED = "the writes of its foreachBatch function since that point are not all on record"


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
        message = "the foreachBatch function has written to a target that is not declared"
        raise InvalidInput(message, query=record.name, targets=", ".join(undeclared), hint=hint)
    return declared


def check_tables(
    found: FoundQuery,
    registry: Registry,
    body: PipelineBody,
    point: RestorePoint,
    declared: Sequence[str],
    scope: Scope,
    unrestored: SinkPlan,
) -> SinkPlan:
    """The plan for a function's `declared` tables. It changes nothing, and raises `InvalidInput` if one cannot go back.

    unrestored: the plan if the point has no marks.
    """
    stamps = partial(_own_stamps, found, registry, body, point, scope.queries)
    marks = {each: _mark_of(found, point, each, stamps(each)) for each in declared}
    if not any(marks.values()):
        warning = f"the restore point has no record of {', '.join(declared)}, so nothing is restored"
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
        f"its foreachBatch function has run the {', the '.join(commands)}; "
        "what that has written outside the declared tables stays, and the replay writes it a second time"
    )
    return replace(plan, warnings=(warning, *plan.warnings), has_unknown_writes=True)


def undeclared_since(
    found: FoundQuery,
    registry: Registry,
    body: PipelineBody,
    point: RestorePoint,
    scope: Scope,
    check: Callable[[Scope], QueryPlan],
) -> Undeclared | None:
    """What a function without `--writes` has written, if anything, and whether that option would help.

    check: plans the query's rewind to this point with another scope.
    """
    targets = targets_since(body, point.query, point.revision)
    if not (seen := [*targets.declared, *targets.undeclared]):
        return None
    if not all(map(is_declarable, seen)):
        return Undeclared(
            seen, "only Delta commits with Rollforward's metadata and exactly-once appends to folders can be undone"
        )
    if not _is_followed(point):
        return Undeclared(seen, _UNFOLLOWED)
    rows = definitions_with(registry, found.row)
    readers = [(each, location) for location in seen for each in stream_readers(rows, location)]
    try:
        tried = check(scope._replace(readers=[each.name for each, _ in readers], promised=seen))
    except InvalidInput as rejected:
        return Undeclared(seen, str(rejected.fields.get("reason", rejected.message)))
    except CALL_ERRORS:
        return Undeclared(seen, "they cannot be read by these locations")
    changed = [each.location for each in tried.sink.tables if each.mark and has_changed_since(found, each.mark)]
    readers = [(each, location) for each, location in readers if location in changed and each.name not in scope.readers]
    if obstacle := next(filter(None, starmap(why_not_taken, readers)), ""):
        return Undeclared(seen, obstacle)
    flags = [
        *([DOWNSTREAM, *dict(downstream_needs(rows, changed))] if readers else []),
        *(f"{DIFFERENCES} {each.query}" for each in tried.differences),
        *[f"--allow-lost-edits {found.row.name}.{point.query}"] * bool(tried.sink.lost_edits),
        *[REPEATS] * tried.sink.needs_allow_repeats,
    ]
    return Undeclared(seen, flags=list(dict.fromkeys(flags)))


def _function_mark(point: RestorePoint) -> FunctionMark | None:
    return mark if (mark := mark_of(point)) is not None and is_of_function(mark) else None


def _is_followed(point: RestorePoint) -> bool:
    return (mark := _function_mark(point)) is not None and mark.get(IS_FOLLOWED, False)


def _mark_of(found: FoundQuery, point: RestorePoint, location: str, stamps: Sequence[str]) -> Mark | None:
    """What the table or folder held at the point; None if that is not known."""
    if (stored := _function_mark(point)) is None:
        return None
    own = owner_of(stored)
    own[OWN_STAMPS] = stamps
    mark = next((each for each in stored[TABLES] if each["location"] == location), None)
    with active(found.session):
        table = DeclaredTable(found.session, location if mark is None else mark["url"])
        # What had no log at the point may have become a folder of files.
        if mark is not None and (mark.get("version") != -1 or not table.is_folder()):
            return {**mark, **own}
        return {**table.mark_since(own, owner_name(found)), "location": location} if _is_followed(point) else None


def _own_stamps(
    found: FoundQuery,
    registry: Registry,
    body: PipelineBody,
    point: RestorePoint,
    rewound: Collection[str],
    location: str,
) -> list[str]:
    """The pipeline's stamp counts only if each of its other functions is rewound too, and has not written this table."""
    row, aliases = found.row, aliases_of(found, registry, location)
    of_others = other_functions_targets(body, point.query, point.revision)
    is_shared = any(names_table(each, location, aliases) for each in of_others if is_declarable(each))
    functions = (each.name for each in possible_queries(row) if each.declared.sink.is_batch_function)
    are_rewound = all(f"{row.name}.{name}" in rewound for name in functions)
    own, of_pipeline = stamps_of(owner_name(found))
    return [own, of_pipeline] if are_rewound and not is_shared else [own]
