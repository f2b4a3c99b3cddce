"""Hashes of a query's code, by which a rewind compares two revisions of it."""

from pipelines.delivery.guarantees import describe_sink
from pipelines.plan.key_shape import KeyShape
from pipelines.plan.stage import fingerprint_of
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.fingerprint import plan_text
from pipelines.scripts.compiler.catalyst.sources import stream_sources
from pipelines.scripts.compiler.catalyst.static_tables import static_tables
from pipelines.scripts.compiler.key_shapes import key_shape
from pipelines.undo.calls import QueryShape
from pipelines.undo.found import FoundQuery

# How many rows of a DataFrame that the script has made from a list are compared.
_ROWS_MAX = 10_000


def keys_of(found: FoundQuery, key: tuple[str, ...]) -> KeyShape | None:
    """What decides the query's keys, given its declared `key`; None if the script starts it only after its first wait."""
    if found.frame is None or found.planned is None:
        return None
    assert found.row.script is not None
    return key_shape(found.frame, found.planned.writer, found.settings, found.row.script["code"], key)


def shape_of(found: FoundQuery) -> QueryShape | None:
    """The query's shape; None if the script starts it only after its first wait."""
    if found.frame is None or found.planned is None:
        return None
    writer, plan = found.planned.writer, jvm.analyzed(found.frame)
    sink = [describe_sink(writer), writer.output_mode, sorted(writer.options.items())]
    sources = [[name, sorted(options.items())] for name, options in stream_sources(found.frame)]
    joined = [each.paths for each in static_tables(plan)]
    made = (leaf for leaf in jvm.items(plan.collectLeaves()) if jvm.kind(leaf) == "LogicalRDD")
    rows = [sorted(map(repr, jvm.frame_of(found.session, leaf).take(_ROWS_MAX))) for leaf in made]
    has_more_rows = any(len(each) == _ROWS_MAX for each in rows)
    calls_python = writer.function is not None or jvm.contains(plan, "PYTHON_UDF") or has_more_rows
    return QueryShape(fingerprint_of([sources, joined, rows, plan_text(plan), sink]), calls_python)
