"""The options that a rewind needs for the queries downstream, as far as their records show."""

from collections.abc import Iterable, Iterator, Sequence

from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.targets import is_declarable
from pipelines.scripts.deployment.declared_tables import Targets, writes_option
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.lineage import downstream_readers
from pipelines.undo.differences import against_every_rewind, keeps_rows
from pipelines.undo.sink_plan import keeps_keys, plain_sink_plan

REPEATS, DIFFERENCES, DOWNSTREAM = "--allow-repeats", "--allow-differences", "--downstream"
_MIRRORS = "that query's sink keeps the keys of undone rows"


def downstream_needs(rows: Sequence[PipelineDefinition], locations: Iterable[str]) -> Iterator[tuple[str, str]]:
    """The options that the queries downstream of these tables need, with their reasons. A reader of a table runs on Spark."""
    by_name = {row.name: row for row in rows}
    for each in downstream_readers(rows, locations):
        row, reader = by_name[each.pipeline], each.record
        sink = plain_sink_plan(Script.from_json(row.script or {}), reader, (), is_safe=True)
        seen = Targets(reader.declared_tables, reader.seen_targets).undeclared
        if seen and all(map(is_declarable, seen)) and (reader.declared_tables or sink.needs_allow_repeats):
            yield (
                writes_option(each.name, [*reader.declared_tables, *seen]),
                "that query's foreachBatch function has undeclared tables",
            )
        elif not (reader.declared_tables or reader.verdict is None or reader.verdict.can_remove_rows):
            if keeps_keys(reader, sink):
                yield f"{DIFFERENCES} {each.name}", _MIRRORS
            if sink.needs_allow_repeats:
                yield REPEATS, f"the sink of {each.name} keeps the rows of the first pass"
            if keeps_rows(row, reader.name, sink):
                continue
        if reader.verdict is not None and (reasons := against_every_rewind(reader.verdict)):
            yield f"{DIFFERENCES} {each.name}", "; and ".join(reasons)
