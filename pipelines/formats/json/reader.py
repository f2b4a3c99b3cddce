"""A block of JSON records as Arrow columns, through the compiled scanner."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from pipelines.formats.arrow_types import arrow_type
from pipelines.formats.base import Layout
from pipelines.formats.json import scanner
from pipelines.formats.row_decoder import usual_spellings
from pipelines.plan import Column
from pipelines.sql.types import SqlType, alike, parse_type
from statestore.columnar.jit import fixed

if TYPE_CHECKING:
    from pipelines.formats.base import Block

_ROOT = 1
_KINDS = {
    "struct": scanner.STRUCT,
    "array": scanner.LIST,
    "map": scanner.MAP,
    "boolean": scanner.BOOLEAN,
    "timestamp": scanner.TIMESTAMP,
    "double": scanner.DOUBLE,
    "decimal": scanner.DECIMAL,
    "string": scanner.SCALAR_TEXT,
    "bytes": scanner.BASE64,
}
_VERSION1_KINDS = _KINDS | {"timestamp": scanner.INTEGER, "string": scanner.TEXT}
# Limits on names that only Python can match to a column: per scan, per struct, and scans per block.
_UNKNOWN_MAX, _LEARNED_MAX, _SCANS_MAX = 1024, 256, 3


@dataclass
class _Node:
    """A column or a part of one. `within` is the nearest list or map around it, or 0.

    A struct has `names`: the node of each field by its bytes in a record, 0 for an undeclared field.
    """

    type: SqlType
    within: int
    children: list[int] = field(default_factory=list)
    names: dict[bytes, int] = field(default_factory=dict)


def reader_of(layout: Layout, types: Sequence[SqlType]) -> BlockReader | None:
    """The reader of a layout; None if only the row decoder can read it."""
    if not layout.wrapped and not types:
        return None
    fields = tuple(column.field for column in layout.columns)
    root = SqlType("struct", inner=tuple(types), names=fields) if layout.wrapped else types[0]
    return BlockReader(layout, root) if _is_readable(root) else None


def _is_readable(type_: SqlType) -> bool:
    if alike(type_.names) or (type_.kind == "map" and type_.inner[0].kind != "string"):
        return False
    return all(map(_is_readable, type_.inner))


class BlockReader:
    """Reads blocks of one layout. What it learns about names and list sizes changes its speed, never its results."""

    def __init__(self, layout: Layout, root: SqlType) -> None:
        self._layout = layout
        self._nodes = [_Node(SqlType("null"), 0)]
        self._add(root, 0)
        self._types = [arrow_type(column.type) for column in layout.columns]
        self._elements_per_row = dict.fromkeys((node.within for node in self._nodes if node.within), 4)
        self._compile()

    def _add(self, type_: SqlType, within: int) -> int:
        number, node = len(self._nodes), _Node(type_, within)
        self._nodes.append(node)
        node.children = [self._add(inner, within if type_.kind == "struct" else number) for inner in type_.inner]
        for name, child in zip(type_.names, node.children, strict=False):
            for spelling in usual_spellings(name):
                node.names[_folded(json.dumps(spelling, ensure_ascii=False)[1:-1].encode())] = child
        return number

    def _compile(self) -> None:
        """Make the scanner's tables."""
        kinds = _VERSION1_KINDS if self._layout.version1 else _KINDS
        self._table = np.zeros((len(self._nodes), scanner.USED + 1), np.int64)
        names: list[tuple[int, int, int]] = []
        letters, folds = bytearray(), bytearray()
        for row, node in zip(self._table[_ROOT:], self._nodes[_ROOT:], strict=True):
            type_ = node.type
            bits = 63 if type_.kind in ("bigint", "timestamp") else 31
            limits = {
                "struct": (len(names), len(names) + len(node.names)),
                "decimal": (type_.precision - type_.scale, type_.scale),
            }
            row[scanner.KIND] = kinds.get(type_.kind, scanner.INTEGER)
            row[scanner.LOW], row[scanner.HIGH] = limits.get(type_.kind, (-(2**bits), 2**bits - 1))
            for name, child in node.names.items():
                names.append((child, len(letters), len(name)))
                letters += name
                folds += bytes(0x20 * (0x61 <= byte <= 0x7A and b"\\" not in name) for byte in name)
        self._names = np.array(names, np.int64).reshape(-1, 3), np.array(letters, np.uint8), np.array(folds, np.uint8)

    def read(self, raws: pa.BinaryArray) -> Block:
        """See `Codec.read_block`."""
        _, offsets, buffer = raws.buffers()
        ends = fixed(np.frombuffer(offsets, np.int32)[raws.offset : raws.offset + len(raws) + 1])
        data = fixed(np.frombuffer(buffer or b"", np.uint8))
        for _ in range(_SCANS_MAX):
            cells, undecided, unknown = self._scan(data, ends)
            if not self._learn(data, unknown):
                break
        numbers = self._nodes[_ROOT].children if self._layout.wrapped else [_ROOT]
        used = self._layout.used
        columns = [
            cells.column(number, kind, len(raws)) if used is None or column.name in used else pa.nulls(len(raws), kind)
            for column, number, kind in zip(self._layout.columns, numbers, self._types, strict=True)
        ]
        return columns, np.flatnonzero(undecided)

    def _scan(self, data: scanner.Bytes, ends: scanner.Ends) -> tuple[_Cells, np.ndarray, scanner.Ints]:
        count = len(ends) - 1
        stack, undecided = np.empty((scanner.DEPTH_MAX + 1, 4), np.int64), np.empty(count, np.bool_)
        while True:
            table = self._table.copy()
            # Every element takes at least a byte.
            rooms = {number: min(count * each, len(data)) for number, each in self._elements_per_row.items()}
            sizes = np.array([1, *(rooms.get(node.within, count) for node in self._nodes[_ROOT:])])
            table[:, scanner.BASE] = sizes.cumsum() - sizes
            for number, room in rooms.items():
                table[number, scanner.ROOM] = room
            values, states = np.zeros(sizes.sum(), np.int64), np.zeros(sizes.sum(), np.uint8)
            unknown = np.zeros((_UNKNOWN_MAX, 3), np.int64)
            full = scanner.scan(data, ends, table, *self._names, values, states, stack, undecided, unknown)
            if not full:
                return _Cells(self._nodes, table, data, values, states), undecided, unknown[unknown[:, 0] > 0]
            self._elements_per_row[full] *= 4

    def _learn(self, data: scanner.Bytes, unknown: scanner.Ints) -> bool:
        """Match these names to fields as the row decoder does. Returns whether any was added."""
        added = False
        for number, start, stop in unknown.tolist():
            node, written = self._nodes[number], _folded(data[start:stop].tobytes())
            if written not in node.names and len(node.names) < len(node.children) + _LEARNED_MAX:
                fields = {name.upper(): child for name, child in zip(node.type.names, node.children, strict=True)}
                node.names[written] = fields.get(json.loads(b'"%b"' % written).upper(), 0)
                added = True
        if added:
            self._compile()
        return added


def _folded(name: bytes) -> bytes:
    """A name as the scanner compares it: ASCII letters in any case, unless it has escapes."""
    return name if b"\\" in name else name.lower()


@dataclass(frozen=True)
class _Cells:
    """What one scan found. The entries of an undecided record are valid, but meaningless."""

    nodes: list[_Node]
    table: scanner.Ints
    data: scanner.Bytes
    values: scanner.Ints
    states: scanner.Bytes

    def column(self, number: int, kind: pa.DataType, count: int) -> pa.Array:
        """The `count` cells of a node as an array."""
        node, base = self.nodes[number], self.table[number, scanner.BASE]
        values, present = self.values[base : base + count], self.states[base : base + count] == scanner.PRESENT
        valid = None if present.all() else pa.py_buffer(np.packbits(present, bitorder="little"))
        if pa.types.is_struct(kind):
            fields = [self.column(child, each.type, count) for child, each in zip(node.children, kind, strict=True)]
            return pa.Array.from_buffers(kind, count, [valid], children=fields)
        if pa.types.is_nested(kind):
            return self._collections(node, kind, values, valid)
        if pa.types.is_boolean(kind):
            content = np.packbits(values != 0, bitorder="little")
        elif pa.types.is_integer(kind):
            content = values.astype(f"i{kind.byte_width}")
        elif pa.types.is_decimal(kind) and kind.precision <= scanner.SHORT_DECIMAL:
            content = np.stack([values, values >> 63], axis=1)
        else:
            texts = self._texts(values, valid)
            if pa.types.is_binary(kind):
                return pa.array([None if text is None else b64decode(text) for text in texts.to_pylist()], kind)
            return texts.cast(kind)
        return pa.Array.from_buffers(kind, count, [valid, pa.py_buffer(content)])

    def _collections(self, node: _Node, kind: pa.DataType, sizes: scanner.Ints, valid: pa.Buffer | None) -> pa.Array:
        ends = np.zeros(len(sizes) + 1, np.int32)
        np.cumsum(sizes, out=ends[1:])
        total = int(ends[-1])
        if pa.types.is_map(kind):
            fields = [kind.key_field, kind.item_field]
            parts = [self.column(child, each.type, total) for child, each in zip(node.children, fields, strict=True)]
            items = pa.StructArray.from_arrays(parts, fields=fields)
        else:
            items = self.column(node.children[0], kind.value_type, total)
        return pa.Array.from_buffers(kind, len(sizes), [valid, pa.py_buffer(ends)], children=[items])

    def _texts(self, cells: scanner.Ints, valid: pa.Buffer | None) -> pa.StringArray:
        ends = np.zeros(len(cells) + 1, np.int32)
        text = np.empty(int(((cells & 0xFFFFFFFF) >> 1).sum()), np.uint8)
        scanner.copy_texts(self.data, cells, ends, text)
        return pa.Array.from_buffers(pa.string(), len(cells), [valid, pa.py_buffer(ends), pa.py_buffer(text)])


def ready() -> None:
    """Load the scanner's machine code before anybody waits for it."""
    root = parse_type("struct<`t`:string>")
    BlockReader(Layout((Column("T", "t", "string"),)), root).read(pa.array([b'{"t":""}']))
