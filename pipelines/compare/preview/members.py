"""Chooses the queries of a preview, the restore point of each, and the versions at which their tables are pinned."""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter

from pipelines.compare.preview.case import STEPS, Member, Pins
from pipelines.config.locations import normalized_location
from pipelines.config.settings import Settings
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.scripts.deployment.lineage import names_table, reads_table, started_queries, stream_readers
from pipelines.tables.base import TABLES, Mark, is_of_function
from pipelines.tables.sources import TableOffset
from pipelines.undo.points import mark_of, position_of
from pipelines.undo.queries import RewindableQuery, queries_of
from statestore.errors import InvalidInput
from statestore.snapshots.points import PointEntry, RestorePoint


def choose_members(
    settings: Settings, registry: Registry, row: PipelineDefinition, *, since_ms: int | None, downstream: bool
) -> list[Member]:
    """The pipeline's queries, and perhaps all that are downstream of them, upstream first. Raises `InvalidInput`."""
    queries = {each.full_name: each for each in queries_of(settings, registry, row).values()}
    rows = registry.pipelines() if downstream else [row]
    upstream: dict[str, list[str]] = {name: [] for name in queries}
    pending = list(queries.values())
    for query in pending:
        for reader in (each for table in query.record.written_tables for each in stream_readers(rows, table)):
            if reader.name not in queries:
                if reader.record.name not in started_queries(its_row := registry.pipeline(reader.pipeline)):
                    continue
                queries[reader.name] = RewindableQuery.of(settings, registry, its_row, reader.record.name)
                pending.append(queries[reader.name])
            upstream.setdefault(reader.name, []).append(query.full_name)
    members: dict[str, Member] = {}
    for name in _in_order(upstream):
        query = queries[name]
        member = Member(query.row.name, query.name, tuple(dict.fromkeys(upstream[name])), query.record.written_tables)
        try:
            members[name] = _with_point(member, query, members, since_ms)
        except InvalidInput as error:
            members[name] = replace(member, reason=str(error.fields.get("reason", error.message)))
    return list(members.values())


def pins_of(members: Collection[Member]) -> Pins:
    """Each table as it was at its writer's point. That has no mark of one which a function had not written yet."""
    versions: dict[str, int] = {}
    times: dict[str, int] = {}
    for member in members:
        marks = list(_marks(member))
        for mark in marks:
            if (version := mark.get("version", mark.get("last"))) is not None:
                versions[mark["url"]] = min(version, versions.get(mark["url"], version))
        for table in member.tables:
            is_marked = any(names_table(table, normalized_location(mark["url"])) for mark in marks)
            if member.point is not None and not is_marked:
                times[table] = min(member.point.at_ms, times.get(table, member.point.at_ms))
    return Pins(versions, times)


def _in_order(upstream: Mapping[str, Sequence[str]]) -> list[str]:
    try:
        return list(TopologicalSorter(upstream).static_order())
    except CycleError as error:
        message = "a preview cannot run queries that stream from each other's tables"
        raise InvalidInput(message, queries=", ".join(error.args[1][1:])) from None


def _marks(member: Member) -> Iterator[Mark]:
    if member.point is not None and (mark := mark_of(member.point)) is not None:
        yield from mark[TABLES] if is_of_function(mark) else [mark]


def _with_point(member: Member, query: RewindableQuery, earlier: Mapping[str, Member], since_ms: int | None) -> Member:
    if left_out := [name for name in member.upstream if earlier[name].point is None]:
        return replace(member, reason=f"it reads what {left_out[0]} writes, which is left out")
    if not query.points:
        return replace(member, reason="it has no restore point yet")
    if not member.upstream:
        entry = _recent(query) if since_ms is None else _at(query, since_ms)
        return replace(member, point=query.read(entry))
    marks = [mark for each in earlier.values() for mark in _marks(each)]
    times = pins_of(earlier.values()).times
    limits = (at_ms for table, at_ms in times.items() if any(reads_table(each, table) for each in query.record.tables))
    latest_ms = min(limits, default=math.inf)
    entries = (each for each in reversed(query.points) if each.at_ms <= latest_ms or each.batch < 0)
    point = next((each for each in map(query.read, entries) if _is_before(each, query.record, marks)), None)
    return replace(member, point=point, reason="" if point else "it has no restore point from before the replayed rows")


def _at(query: RewindableQuery, since_ms: int) -> PointEntry:
    """The newest point that is early enough, or else the oldest."""
    return next((each for each in reversed(query.points) if each.at_ms <= since_ms), query.points[0])


def _recent(query: RewindableQuery) -> PointEntry:
    """The newest point with input for every step. One of an earlier revision is taken only if no later one has any input."""
    with_input = [each for each in query.registry.last_batches(query.row.name, query.name) if each.records]
    for entry in reversed(query.points):
        batches = sum(each.batches for each in with_input if each.batch > entry.batch)
        if batches >= STEPS or (batches and entry.revision < query.row.revision):
            return entry
    return query.points[0]


def _is_before(point: RestorePoint, record: QueryRecord, marks: Sequence[Mark]) -> bool:
    """Whether a reader had read nothing at this point that its sources gained after these marks."""
    if point.batch < 0:
        return True
    offsets = list(filter(None, map(TableOffset.in_line, position_of(point).offsets)))
    for mark in (each for each in marks if "version" in each):
        is_source = any(reads_table(each, normalized_location(mark["url"])) for each in record.tables)
        if is_source and mark["version"] < 0:
            return False
        if any(each.table_id == mark.get("table") and each.last_read > mark["version"] for each in offsets):
            return False
    return True
