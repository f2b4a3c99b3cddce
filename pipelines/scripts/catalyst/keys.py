"""Key columns of stateful nodes. Keys are compared by their bytes, so equal values must have equal bytes."""

from __future__ import annotations

from pipelines.scripts.catalyst import jvm
from pipelines.scripts.catalyst.jvm import Expression, Unsupported


def grouping_key(column: Expression) -> Expression:
    """The column with one NaN, one zero and sorted maps, as Spark's optimizer makes it for a shuffle."""
    if not jvm.sql_object("catalyst.util.UnsafeRowUtils").isBinaryStable(column.dataType()):
        raise Unsupported("a key has a collation under which different bytes are equal")
    if "map<" in column.dataType().catalogString():
        named = jvm.seq([jvm.alias(column, "key")])
        grouped = jvm.logical("Aggregate", jvm.seq([column]), named, jvm.logical("OneRowRelation"), jvm.option())
        grouped = jvm.sql_object("catalyst.optimizer.InsertMapSortInGroupingExpressions").apply(grouped)
        column = grouped.child().projectList().last().child()
    return jvm.sql_object("catalyst.optimizer.NormalizeFloatingNumbers").normalize(column)
