"""Protobuf messages of one type as rows.

Google's library decides what a record means. A block is parsed by it in one call, as the repeated field of an outer
message, and serialized again. Only those canonical bytes go to ptars, which makes Arrow columns of them but misreads
damaged input.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import date
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from pipelines.formats import binary
from pipelines.formats.arrow_types import arrow_type
from pipelines.formats.base import Layout, Row
from pipelines.formats.framing import merged
from pipelines.formats.protobuf import schema
from pipelines.formats.row_decoder import row_of
from pipelines.plan.types import SqlType, alike

if TYPE_CHECKING:
    from pipelines.formats.base import Block, Positions

_EPOCH = date(1970, 1, 1)


class _NotPlain(Exception):
    """A field needs a conversion that only the row decoder makes."""


class MessageReader:
    """Reads messages of one type. A field that has no presence in Protobuf is its default when absent, not null."""

    def __init__(self, message: Any, layout: Layout, types: Sequence[SqlType]) -> None:
        self._message, self._layout, self._types = message, layout, types
        self._class = GetMessageClass(message)
        self._kinds = [arrow_type(column.type) for column in layout.columns]

    def read(self, raw: bytes) -> Row:
        try:
            return row_of(_fields(self._class.FromString(raw)), self._layout, self._types)
        except DecodeError as error:
            raise ValueError("the Protobuf message does not match its schema") from error

    def read_block(self, raws: pa.BinaryArray) -> Block | None:
        if self._handler is None:
            return None
        fields = binary.joined(b"\x0a", binary.varints(binary.integers(pc.binary_length(raws))), raws)
        return merged(self._layout, len(raws), list(self._parts(fields, 0)))

    @cached_property
    def _outer(self) -> Any:
        return GetMessageClass(schema.list_of(self._message))

    @cached_property
    def _handler(self) -> Any:
        """None if the row decoder must read every record."""
        import ptars

        if not self._message.fields or _is_recursive(self._message, ()):
            return None
        config, outer = (
            ptars.PtarsConfig(enum_repr="string"),
            self._outer.DESCRIPTOR,
        )
        handler = ptars.HandlerPool([outer.file], config).get_for_message(outer)
        try:
            self._columns(handler.list_to_record_batch([]))
        except _NotPlain:
            return None
        return handler

    def _parts(self, fields: pa.BinaryArray, first: int) -> Iterator[tuple[Positions, Block]]:
        """Decode the records, halving a block that holds a bad one."""
        columns = self._decoded(fields)
        if columns is not None:
            yield np.arange(first, first + len(fields)), (columns, np.empty(0, np.int64))
        elif half := len(fields) // 2:
            yield from self._parts(fields.slice(0, half), first)
            yield from self._parts(fields.slice(half), first + half)

    def _decoded(self, fields: pa.BinaryArray) -> list[pa.Array] | None:
        try:
            outer = self._outer.FromString(binary.concatenated(fields, np.array([0, len(fields)], np.int32))[0].as_py())
            outer.DiscardUnknownFields()
            return self._columns(self._handler.list_to_record_batch([outer.SerializePartialToString()]))
        except (DecodeError, ValueError):
            return None

    def _columns(self, outer: pa.RecordBatch) -> list[pa.Array]:
        rows = pa.RecordBatch.from_struct_array(outer.column(0).flatten())
        names = [column.field for column in self._layout.columns]
        return _by_name(rows.schema.names, rows.columns, len(rows), names, self._types, self._kinds)


def _is_recursive(message: Any, open_: tuple[str, ...]) -> bool:
    inner = {field.message_type for field in message.fields} - {None}
    return message.full_name in open_ or any(_is_recursive(each, (*open_, message.full_name)) for each in inner)


def _by_name(
    given: Sequence[str],
    columns: Sequence[pa.Array],
    count: int,
    names: Sequence[str],
    types: Sequence[SqlType],
    kinds: Sequence[pa.DataType],
) -> list[pa.Array]:
    if alike(given):
        raise _NotPlain
    found = {name.upper(): column for name, column in zip(given, columns, strict=True)}
    return [
        _converted(found[name.upper()], type_, kind) if name.upper() in found else pa.nulls(count, kind)
        for name, type_, kind in zip(names, types, kinds, strict=True)
    ]


def _converted(column: pa.Array, type_: SqlType, kind: pa.DataType) -> pa.Array:
    """A column from ptars in the declared type. Raises ValueError if a value does not fit."""
    given = column.type
    if pa.types.is_struct(given):
        names = [field.name for field in given]
        marked = names[0].removeprefix(schema.MARK) if names and names[0].startswith(schema.MARK) else ""
        if marked == type_.kind == "decimal":
            return _decimals(column, kind)
        if marked not in ("", "decimal") and pa.types.is_integer(kind):
            return _times(column, marked).cast(kind)
        if not marked and type_.kind == "struct":
            fields = _by_name(names, column.flatten(), len(column), type_.names, type_.inner, [f.type for f in kind])
            return pa.StructArray.from_arrays(fields, fields=list(kind), mask=column.is_null())
    elif pa.types.is_map(given) and type_.kind == "map":
        return _maps(column, type_, kind)
    elif pa.types.is_list(given) and not pa.types.is_map(given) and type_.kind == "array":
        items, ends = binary.elements(column)
        items = _converted(items, type_.inner[0], kind.value_type)
        return pa.ListArray.from_arrays(pa.array(ends), items, kind, mask=column.is_null())
    elif pa.types.is_integer(given) and pa.types.is_integer(kind):
        return column.cast(kind)
    elif (pa.types.is_floating(given) or pa.types.is_integer(given)) and type_.kind == "double":
        return column.cast(kind, safe=False)
    elif given == kind and not type_.is_nested:
        return column
    raise _NotPlain


def _times(column: pa.StructArray, kind: str) -> pa.Int64Array:
    """A Timestamp or TimeOfDay in milliseconds, a Date in days."""
    parts, present = [binary.integers(part) for part in column.flatten()], column.is_valid().to_numpy(False)
    if kind == "date":
        year, month, day = parts
        first = ((year - 1970) * 12 + month - 1).astype("datetime64[M]")
        values = first.astype("datetime64[D]").astype(np.int64) + day - 1
        good = (year >= date.min.year) & (year <= date.max.year) & (month >= 1) & (month <= 12)
        good &= values.astype("datetime64[D]").astype("datetime64[M]") == first
    else:
        seconds = parts[0] if kind == "timestamp" else (parts[0] * 60 + parts[1]) * 60 + parts[2]
        values, good = seconds * 1_000 + parts[-1] // 1_000_000, (seconds > -(2**52)) & (seconds < 2**52)
    if not good[present].all():
        raise ValueError("a time is out of range")
    return pa.array(values, mask=~present)


def _decimals(column: pa.StructArray, kind: pa.DataType) -> pa.Array:
    """Each value states its own scale."""
    unscaled, _, scales = column.flatten()
    _, offsets, content = unscaled.buffers()
    ends = np.frombuffer(offsets, np.int32)[unscaled.offset : unscaled.offset + len(column) + 1].astype(np.int64)
    if np.diff(ends).max(initial=0) > 15:
        raise ValueError("a decimal may have more than 38 digits")
    buffer = binary.decimal_buffer(np.frombuffer(content or b"", np.uint8), ends[:-1], np.diff(ends))
    result = pa.nulls(len(column), kind)
    for scale in pc.unique(scales).drop_null().to_pylist():
        if not 0 <= scale <= 38:
            raise ValueError("a decimal has an unusual scale")
        values = pa.Array.from_buffers(pa.decimal128(38, scale), len(column), [None, buffer])
        chosen = pc.equal(scales, scale).fill_null(False)
        # In 256 bits, rescaling cannot overflow unnoticed.
        widened = pc.if_else(chosen, values, None).cast(pa.decimal256(76, 38 if scale != kind.scale else scale))
        result = pc.if_else(chosen, widened.cast(kind), result)
    return result


def _maps(column: pa.MapArray, type_: SqlType, kind: pa.DataType) -> pa.Array:
    """Entries are sorted by key, because Protobuf gives them no order."""
    items, ends = binary.elements(column)
    rows = np.repeat(np.arange(len(column)), np.diff(ends))
    order = pc.sort_indices(
        pa.table({"row": rows, "key": items.field(0)}), [("row", "ascending"), ("key", "ascending")]
    )
    keys, values = items.take(order).flatten()
    if pc.and_(pc.equal(keys[1:], keys[:-1]), rows[1:] == rows[:-1]).true_count or values.null_count:
        raise ValueError("a map entry is repeated or incomplete")
    keys, values = _converted(keys, type_.inner[0], kind.key_type), _converted(values, type_.inner[1], kind.item_type)
    return pa.MapArray.from_arrays(pa.array(ends), keys, values, kind, mask=column.is_null())


def _fields(message: Any) -> dict[str, Any]:
    """A message as the row decoder takes it."""
    found: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if schema.is_map(field):
            found[field.name] = {key: _value(field.message_type.fields[1], value[key]) for key in sorted(value)}
        elif field.is_repeated:
            found[field.name] = [_value(field, each) for each in value]
        elif not field.has_presence or message.HasField(field.name):
            found[field.name] = _value(field, value)
    return found


def _value(field: Any, value: Any) -> Any:
    if field.enum_type is not None:
        symbol = field.enum_type.values_by_number.get(value)
        return str(value) if symbol is None else symbol.name
    if field.message_type is None:
        return value
    match field.message_type.full_name:
        case schema.TIMESTAMP:
            return value.seconds * 1_000 + value.nanos // 1_000_000
        case schema.DATE:
            return (date(value.year, value.month, value.day) - _EPOCH).days
        case schema.TIME:
            return ((value.hours * 60 + value.minutes) * 60 + value.seconds) * 1_000 + value.nanos // 1_000_000
        case schema.DECIMAL:
            return binary.decimal_of(value.value, value.scale)
    return value.value if schema.is_wrapper(field.message_type) else _fields(value)
