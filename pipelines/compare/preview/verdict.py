"""Compares what the two sides of a preview have written to one destination.

Both began with the same files. So the deployed revision's table has, beyond the new one's, the rows that it has added and
those of the files that only the new code has removed; and the other way round.
"""

import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc

from pipelines.compare.case import Column, Rule
from pipelines.compare.cells import Cells
from pipelines.compare.preview.case import Definition, Output
from pipelines.compare.preview.left_out import hidden_change, with_seen_fields
from pipelines.compare.row_files import read_batches, save_batches
from pipelines.compare.rows import Match, compare_trigger
from pipelines.compare.verdict import DIFFERENT, NOT_COMPARED, SAME

_ITSELF = "the deployed revision gives other values in each run"
_FRACTIONS = ("double", "float")
Sum = int | float | Decimal


@dataclass(frozen=True)
class Written:
    """One side's `output`, or None if it has left the destination alone. `columns` are those of the plan that wrote it."""

    output: Output | None
    columns: Sequence[Column] = ()


@dataclass(frozen=True)
class TableResult:
    """The outcome for one destination. In `rows`, "spark" stands for the deployed revision and "here" for the new code.

    changes: those of its definition, in words.
    sums: for each numeric column that differs, its sum over the compared rows of each side.
    left_out: by column, why it was not compared.
    """

    key: str
    name: str
    writers: frozenset[str]
    verdict: str
    reason: str = ""
    rows: Match = field(default_factory=Match)
    changes: tuple[str, ...] = ()
    sums: Mapping[str, tuple[Sum, Sum]] = field(default_factory=dict)
    left_out: Mapping[str, str] = field(default_factory=dict)

    def not_compared(self, reason: str) -> TableResult:
        """The same with that verdict."""
        return replace(self, verdict=NOT_COMPARED, reason=reason)


def judge_output(
    before: Written, after: Written, work: Path, again: Written | None, *, is_changed: bool
) -> TableResult:
    """`again` is a second run of the deployed revision, if there was one. Temporary files go to `work`.

    is_changed: the sides have other code.
    """
    outputs = [each.output for each in (before, after) if each.output is not None]
    writers = frozenset(writer for each in outputs for writer in each.writers)
    result = TableResult(outputs[0].key, outputs[0].name, writers, SAME)
    if obstacle := next((each.obstacle for each in outputs if each.obstacle), ""):
        return result.not_compared(obstacle)
    old, new = (_definition(one.output, other.output) for one, other in ((before, after), (after, before)))
    result = replace(result, changes=tuple(_changes(old, new)))
    columns = _columns(old or new or Definition(()), new or old or Definition(()), before.columns, after.columns)
    with tempfile.TemporaryDirectory(dir=work) as folder:
        pair = _Pair(before.output, after.output, columns, Path(folder, "after"))
        rows = pair.compared(columns)
        if again is not None and not rows.is_same:
            columns = with_seen_fields(columns, pair.folders[0])
            columns, doubt = _without_own_differences(
                before, again, columns, pair.compared(columns), Path(folder, "again")
            )
            if doubt:
                return replace(result, rows=rows, verdict=DIFFERENT) if result.changes else result.not_compared(doubt)
            rows = pair.compared(columns)
        result = replace(result, rows=rows, sums=pair.sums(rows.columns))
        hidden = hidden_change(columns, *pair.folders) if is_changed and rows.is_same else ""
    leaves = [leaf for leaf in Cells(columns).leaves if not leaf.fields]
    causes = {leaf.name: leaf.cause for leaf in leaves if leaf.rule == Rule.VOLATILE}
    result = replace(result, left_out={n: c if c == _ITSELF else f"it comes from {c}" for n, c in causes.items()})
    if result.changes or not (rows.is_same or rows.doubt):
        return replace(result, verdict=DIFFERENT)
    if not rows.is_same:
        return result.not_compared(f"the sides differ, but both may be right: {rows.doubt}")
    if rows.same_rows and len(causes) == len(leaves):
        return result.not_compared("every column was left out")
    return result.not_compared(hidden) if hidden else result


class _Pair:
    """The rows in which two sides' files differ, with these columns, in two folders below `folder`."""

    def __init__(self, one: Output | None, other: Output | None, columns: Sequence[Column], folder: Path) -> None:
        self._names = [each.name for each in columns]
        self.folders = folder / "one", folder / "other"
        for target, own, opposite in zip(self.folders, (one, other), (other, one), strict=True):
            target.mkdir(parents=True)
            if own is not None:
                save_batches(target, 0, self._selected(own.rows, own.definition))
            if opposite is not None and opposite.earlier is not None:
                save_batches(target, 0, self._selected(opposite.removed_rows, opposite.earlier))

    def _selected(self, rows: Path, definition: Definition) -> Iterator[pa.RecordBatch]:
        positions = {name: at for at, (name, _) in enumerate(definition.columns)}
        for batch in read_batches(rows, 0):
            arrays = [batch.column(positions[n]) if n in positions else pa.nulls(len(batch)) for n in self._names]
            yield pa.record_batch(arrays, names=self._names)

    def compared(self, columns: Sequence[Column]) -> Match:
        return compare_trigger(columns, 0, spark=self.folders[0], here=self.folders[1])

    def sums(self, names: Collection[str]) -> dict[str, tuple[Sum, Sum]]:
        found = {name: [_sum(each, name) for each in self.folders] for name in self._names if name in names}
        return {name: (old, new) for name, (old, new) in found.items() if old is not None and new is not None}


def _sum(folder: Path, name: str) -> Sum | None:
    arrays = [batch.column(name) for batch in read_batches(folder, 0) if batch.column(name).null_count < len(batch)]
    if arrays and all(pa.types.is_floating(each.type) for each in arrays):
        return sum(float(pc.sum(each).as_py()) for each in arrays)
    if arrays and all(pa.types.is_integer(each.type) or pa.types.is_decimal(each.type) for each in arrays):
        # Arrow's sum would overflow.
        return sum(value for each in arrays for value in each.drop_null().to_pylist())
    return None


def _without_own_differences(
    before: Written, again: Written, columns: Sequence[Column], between: Match, folder: Path
) -> tuple[list[Column], str]:
    """The columns with those left out in which the deployed revision differs from itself; or why that is not enough."""
    one, other = before.output, again.output
    doubt = "the deployed revision gives other rows in each run"
    if one is None or other is None:
        return list(columns), "" if one is other else doubt
    if other.obstacle or one.removed != other.removed or one.definition.columns != other.definition.columns:
        return list(columns), doubt
    pair = _Pair(replace(one, earlier=None), replace(other, earlier=None), columns, folder)
    itself = pair.compared(columns)
    if itself.is_same:
        return list(columns), ""
    relaxed = [_leaving_out(each, itself.columns, each.name) for each in columns]
    if not pair.compared(relaxed).is_same:
        return relaxed, doubt
    # Such a column is undefined in a few rows only, and leaving it out would hide a change in the others.
    is_partial = itself.same_rows and between.spark_rows - between.same_rows > 2 * (
        itself.spark_rows - itself.same_rows
    )
    if is_partial and not set(itself.columns).isdisjoint(between.columns):
        return relaxed, f"{', '.join(itself.columns)} differs, but also between two runs of the deployed revision"
    # If the deployed plan explains a column that is still compared, the new plan makes it exact.
    explained = {leaf.name for leaf in Cells(before.columns).leaves if leaf.rule == Rule.VOLATILE}
    return [_leaving_out(each, set(itself.columns) - explained, each.name) for each in columns], ""


def _leaving_out(column: Column, names: Collection[str], path: str) -> Column:
    if path in names:
        return Column(column.name, Rule.VOLATILE, _ITSELF)
    return replace(column, fields=tuple(_leaving_out(each, names, f"{path}.{each.name}") for each in column.fields))


def _definition(own: Output | None, other: Output | None) -> Definition | None:
    """That at the end of a side. If it has not written the table, the other side knows it."""
    if own is not None:
        return own.definition
    return None if other is None else other.earlier


def _changes(old: Definition | None, new: Definition | None) -> Iterator[str]:
    if old is None or new is None:
        return
    before, after = dict(old.columns), dict(new.columns)
    for name in before | after:
        if name not in after:
            yield f"the column {name} is gone"
        elif name not in before:
            yield f"the column {name} ({after[name]}) is new"
        elif before[name] != after[name]:
            yield f"{name}: {before[name]} → {after[name]}"
    for name in old.layout.keys() & new.layout.keys():
        if old.layout[name] != new.layout[name]:
            yield f"{name}: {old.layout[name] or 'none'} → {new.layout[name] or 'none'}"


def _columns(old: Definition, new: Definition, before: Sequence[Column], after: Sequence[Column]) -> list[Column]:
    """The columns that both sides have, each with the stricter of its rules."""
    planned = [{each.name.lower(): each for each in side} for side in (before, after)]
    columns = []
    for name, kind in old.columns:
        if name not in dict(new.columns):
            continue
        one, other = (side.get(name.lower()) for side in planned)
        if one is not None and other is not None:
            columns.append(replace(_stricter(one, other), name=name))
        elif kind in _FRACTIONS:
            # Without a plan, any of them may be a sum.
            columns.append(Column(name, Rule.APPROXIMATE, "its type"))
        else:
            columns.append(Column(name))
    return columns


def _stricter(one: Column, other: Column) -> Column:
    others = {each.name: each for each in other.fields}
    if one.fields and others and one.avro == other.avro:
        return replace(one, fields=tuple(_stricter(each, others.get(each.name, Column())) for each in one.fields))
    return replace(min(one, other, key=lambda each: each.rule), name=one.name, fields=(), avro=None)
