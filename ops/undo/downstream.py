"""Plans a rewind query by query, upstream first, so that each reader of a restored table goes back to before its undone rows."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from graphlib import CycleError, TopologicalSorter

from ops.actions.replace import current_body
from ops.machine.environment import Progress
from ops.undo.scripts import Scripts
from ops.undo.unseen_queries import require_started
from pipelines.metastore.function_tables import targets_since
from pipelines.plan.replay import ReplayVerdict
from pipelines.plan.targets import is_declarable
from pipelines.scripts.deployment.aliases import deployed_tables, other_tables
from pipelines.scripts.deployment.definition import TablesByQuery
from pipelines.scripts.deployment.lineage import DeployedQuery, definitions_with, restorable_outputs, stream_readers
from pipelines.undo.calls import NewRewind, Question, Scope
from pipelines.undo.queries import RewindableQuery, queries_of
from pipelines.undo.query_plan import Difference, QueryPlan, ReaderPlan
from pipelines.undo.readers import DROP_READERS, Undone, known_verdict
from statestore.errors import InvalidInput, RollforwardError
from statestore.snapshots.points import PointEntry

_SEVERAL = "it has a watermark, and the sources of {} get the replay at different times"
_LIMITED = "it has a watermark, and the maxOffsetsPerTrigger of {} can put the replay of its partitions out of order"
_FUNCTION = (
    "it has a watermark, and the foreachBatch function of {} may write one large batch in several commits "
    "that overlap in time"
)


@dataclass(eq=False)
class Member:
    """A query in a rewind. `upstream` are the members from whose tables it streams, and `plan` is None if it stays."""

    query: RewindableQuery
    upstream: list[Member] = field(default_factory=list)
    plan: QueryPlan | None = None
    reader: ReaderPlan | None = None
    undone: Sequence[Undone] = ()
    verdict: ReplayVerdict | None = None

    def ancestors(self) -> list[Member]:
        """All members upstream of it."""
        return list(dict.fromkeys(each for parent in self.upstream for each in (parent, *parent.ancestors())))


def with_readers(named: Sequence[RewindableQuery], scripts: Scripts, promised: Collection[str] = ()) -> list[Member]:
    """These queries and all that are downstream of them, upstream first. Raises `InvalidInput`.

    promised: the queries whose tables the rewind itself declares.
    """
    members = {each.full_name: Member(each) for each in named}
    pending = [each for each in members.values() if each.query.row.script is not None]
    for member in pending:
        for reader in _readers_of(member.query, scripts, is_promised=member.query.full_name in promised):
            if reader.name not in members:
                members[reader.name] = Member(_query_of(member.query, scripts, reader.pipeline, reader.record.name))
                pending.append(members[reader.name])
            members[reader.name].upstream.append(member)
    try:
        return list(TopologicalSorter({each: each.upstream for each in members.values()}).static_order())
    except CycleError as error:
        names = ", ".join(each.query.full_name for each in error.args[1][1:])
        raise InvalidInput("these queries stream from each other's tables", queries=names, hint=DROP_READERS) from None


def _readers_of(query: RewindableQuery, scripts: Scripts, *, is_promised: bool) -> Iterator[DeployedQuery]:
    rows = definitions_with(query.registry, scripts.leader.row)
    outputs = _outputs(query, is_promised=is_promised)
    # Its script need not run if no query names any other table.
    doubtful = [each for each in outputs if other_tables(deployed_tables(rows), each)]
    aliases = scripts[query.row.name].describe(query.name, Question(doubtful)).aliases if doubtful else {}
    for location in outputs:
        yield from stream_readers(rows, location, aliases.get(location, ()))


def _outputs(query: RewindableQuery, *, is_promised: bool) -> list[str]:
    targets = targets_since(current_body(query.settings, query.registry, query.row.name), query.name, 0)
    # A promise is accepted only if it names all that the function has written since the point.
    seen = filter(is_declarable, targets.undeclared) if is_promised else ()
    return list(dict.fromkeys([*restorable_outputs(query.record), *targets.declared, *seen]))


def _query_of(writer: RewindableQuery, scripts: Scripts, pipeline: str, name: str) -> RewindableQuery:
    row = scripts[pipeline].row
    require_started(writer.registry, row, [name])
    if (query := queries_of(writer.settings, writer.registry, row).get(name)) is None:
        hint = "let its pipeline run up to that query, and then rewind"
        raise InvalidInput("a query downstream has not started in its revision", query=f"{pipeline}.{name}", hint=hint)
    return query


def plan_members(
    members: Sequence[Member],
    allowed: Mapping[str, Sequence[PointEntry]],
    promised: TablesByQuery,
    scripts: Scripts,
    on_progress: Progress,
) -> None:
    """Give each member its plans. `allowed` has, by full name, the points that the request allows for a query that it names."""
    names = [each.query.full_name for each in members]
    scope = Scope(names, [each.query.full_name for each in members if each.upstream])
    failures: dict[str, RollforwardError] = {}
    # The scripts of these pipelines may fail on columns that the rewind restores.
    with_other_input: set[str] = set()
    for member in members:
        query = member.query
        on_progress(query.full_name, "checking its input, state and sink")
        has_other_input = any(each.plan.sink.changes_columns for each in member.upstream if each.plan is not None)
        check = NewRewind(
            current_body(query.settings, query.registry, query.row.name),
            scope._replace(has_other_input=has_other_input, promised=promised.get(query.full_name, ())),
            allowed.get(query.full_name),
            list(dict.fromkeys(each for parent in member.upstream for each in parent.undone)),
            has_readers=any(member in each.upstream for each in members),
        )
        found = scripts[query.row.name].check(query.name, check)
        member.plan, member.reader, member.undone, member.verdict = (
            found.plan,
            found.reader,
            found.undone,
            found.verdict,
        )
        if has_other_input:
            with_other_input.add(query.row.name)
        if found.failure is not None:
            failures[query.row.name] = found.failure
    for member in members:
        if (pipeline := member.query.row.name) in failures.keys() - with_other_input:
            raise failures[pipeline]
        if member.reader is not None and known_verdict(member.query.full_name, member.verdict).drops_late_rows:
            _protect_watermark(member)


def _protect_watermark(member: Member) -> None:
    """Have the replay reach a query with a watermark in the order of its commits, or say why it may not."""
    reasons = []
    for each in (member, *member.ancestors()):
        query = each.query
        verdict = known_verdict(query.full_name, each.verdict)
        streams = verdict.streams or ()
        if each is not member and query.record.declared.sink.is_batch_function:
            reasons.append(_FUNCTION.format(query.full_name))
        if any(stream.has_versions for stream in streams):
            each.reader = replace(each.reader or ReaderPlan(query.name), needs_whole_commits=True)
            reasons += [_SEVERAL.format(query.full_name)] * (len(streams) > 1)
        if each.plan is not None and 0 < verdict.offsets_limit < each.plan.offsets_again:
            reasons.append(_LIMITED.format(query.full_name))
    assert member.reader is not None
    if member.reader.has_run:
        member.reader = replace(
            member.reader,
            differences=(*member.reader.differences, *(Difference(member.query.full_name, each) for each in reasons)),
        )
