"""Imports joins of two streams.

The `joinSide` option of Spark's reader hides whether a row has matched, so each side's rows are read from its own store.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructField, StructType

from pipelines.operators.canonical import encode_keys
from pipelines.operators.columns import KEY
from pipelines.operators.joins.loading import load_rows
from pipelines.operators.joins.watermarked import FindTimelyPairs
from pipelines.operators.row_codec import flat
from pipelines.scripts.compiler.catalyst import jvm, wire
from pipelines.scripts.compiler.catalyst.jvm import Attribute, Expression, Plan
from pipelines.scripts.compiler.catalyst.nodes import Feed, Node
from pipelines.scripts.spark_state.importers import Destination, Load, imports
from pipelines.scripts.spark_state.stored import (
    JOIN,
    Mismatch,
    NotCovered,
    StoredOperator,
    columns_of,
    fields_of,
    pages,
    require_columns,
)

_FORMAT = "spark.sql.streaming.join.stateFormatVersion"
# A side's store by format version. Its key is the join key, then the row's index or, in version 4, its time.
# Version 1, of Spark 2, does not say which rows have matched.
_STORES = {"2": "keyWithIndexToValue", "3": "keyWithIndexToValue", "4": "keyWithTsToValues"}


@imports("Join")
def import_join(plan: Plan, node: Node, stored: StoredOperator) -> Load:
    """Check that each side's stored rows have the columns that the join reads, and keys of its types."""
    find, version = node.steps[0], stored.batch.conf.get(_FORMAT, "1")
    assert isinstance(find, FindTimelyPairs)
    stored.require_kind(JOIN)
    if not stored.metadata and not stored.has_join_stores:
        raise Mismatch("the checkpoint has another operator than a join in its place")
    if version not in _STORES:
        raise NotCovered(f"its state has format version {version}")
    frames = []
    for name, child, feed in zip(("left", "right"), jvm.items(plan.children()), node.feeds, strict=True):
        frame = stored.frame(storeName=f"{name}-{_STORES[version]}")
        _require_key(fields_of(frame, "key")[:-1], [feed.columns[at] for at in feed.keys])
        if version != "4":
            frame = frame.sortWithinPartitions(columns_of(frame, "key")[-1])
        frames.append(_as_input(frame, name, child, feed))
    return partial(_load, find, frames)


def _require_key(stored: Sequence[StructField], wanted: Sequence[Attribute]) -> None:
    """Compare the key's types in any order, since Spark's optimizer may have reordered the join's equalities."""
    kinds = [str(each["type"]) for each in wire.schema_json(StructType(list(stored)))["fields"]]
    if sorted(kinds) != sorted(str(wire.type_json(each)) for each in wanted):
        require_columns("key", stored, wanted, names=False)


def _as_input(frame: DataFrame, side: str, child: Plan, feed: Feed) -> DataFrame:
    """A side's stored rows as the columns of `feed`, then a serial in the frame's order, and whether they have matched.

    The keys are computed from the rows again, so they are those that new rows get.
    """
    values, fields = columns_of(frame, "value"), fields_of(frame, "value")
    matched, fields = values[-1], fields[:-1]
    names = {each.name.lower() for each in fields}
    constants = [each for each in _constants(child) if each.name().lower() not in names]
    left_out = set(map(jvm.identity, constants))
    output = [each for each in jvm.items(child.output()) if jvm.identity(each) not in left_out]
    positions = _positions(side, fields, output)
    rows = frame.select(*(values[at] for at in positions), F.monotonically_increasing_id(), matched)
    below = rows._jdf.queryExecution().analyzed()
    *given, serial, flag = jvm.items(below.output())
    named = {jvm.identity(own): jvm.alias(each, own.name(), own) for each, own in zip(given, output, strict=True)}
    computed = jvm.items(feed.fragments[0].plan.projectList())[: len(feed.columns)]
    plan = jvm.project([*computed, serial, flag], jvm.project([*named.values(), *constants, serial, flag], below))
    return jvm.frame_of(frame.sparkSession, plan)


def _constants(child: Plan) -> list[Expression]:
    """The constant columns of a join's input, as aliases of their values. Spark's optimizer keeps them out of the state."""
    output = jvm.items(child.output())
    plan = jvm.fold_constants(jvm.project([jvm.alias(each, each.name()) for each in output], child))
    values = zip(output, (each.child() for each in jvm.items(plan.projectList())), strict=True)
    return [jvm.alias(value, own.name(), own) for own, value in values if value.foldable()]


def _positions(side: str, stored: Sequence[StructField], wanted: Sequence[Attribute]) -> list[int]:
    """The position of each wanted column among the stored ones. Spark's optimizer may have kept more, in another order."""
    theirs, ours = [each.name.lower() for each in stored], [each.name().lower() for each in wanted]
    positions: list[int] = []
    for name in ours:
        # Columns that share a name can be told apart only by their order.
        if theirs.count(name) == ours.count(name):
            positions.append(next(at for at, each in enumerate(theirs) if each == name and at not in positions))
    if len(positions) < len(wanted):
        # This raises unless only names that Spark has made up differ.
        positions = list(range(len(stored)))
    require_columns(f"{side} side", [stored[at] for at in positions], wanted, names=True)
    return positions


def _load(find: FindTimelyPairs, frames: Sequence[DataFrame], destination: Destination) -> None:
    for side, frame in enumerate(frames):
        for page in pages(frame):
            serials, matched = (flat(each) for each in page.columns[-2:])
            keys = encode_keys([page.column(at) for at in find.columns[side].keys], len(page))
            rows = find.join_rows(side, page.append_column(pa.field(KEY, pa.binary()), keys))
            for task, own in destination.split(keys):
                load_rows(task, find.join, side, rows.take(own), serials.take(own).to_numpy(), matched.take(own))
