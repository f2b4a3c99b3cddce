"""Decimals, arrays and structs through Arrow's JSON reader, with the results that `values.py` gives record by record.

Arrow needs help in two places:

- It matches a struct's field names exactly, while SQL ignores case. One spelling of each name is read, and records with
  another are left to `values.py`.
- Its decimal parser crashes the process on a huge exponent and overflows silently on long numbers. Records that may
  hold either never reach it, and the rest are read with 76 digits and then narrowed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from pipelines.formats.json.field_names import has_other_spellings

_WIDEST_DECIMAL = 76
# A JSON value, quoted or not, that is a number of many digits, has a large or odd exponent, or hides its digits in escapes.
_UNSAFE_DECIMAL = (
    r"[:,\[][ \t\n\r]*(?:"
    r'"?[-+]?(?:[0-9.]{28}|[0-9.]+[eE](?:[-+]{2}|[-+]?(?:[0-9]{2,}|0[xX][0-9a-fA-F]*)"?[ \t\n\r]*[,}\]]))'
    r'|"[-+0-9.a-fA-FxX]*\\u00[2-7])'
)
# A field name whose bytes do not tell which name it is in upper case.
_OBSCURE_NAME = r'(?:\\u|[^\x00-\x7f])[^"]*"[ \t\n\r]*:'
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_ .-]+")


def is_readable(kind: pa.DataType) -> bool:
    """Whether Arrow's reader can produce this type. It has no maps, and does not decode base64."""
    if pa.types.is_struct(kind):
        names = [field.name for field in kind]
        distinct = 0 < len({name.upper() for name in names}) == len(names)
        return distinct and all(map(_PLAIN_NAME.fullmatch, names)) and all(is_readable(field.type) for field in kind)
    if pa.types.is_list(kind) and not pa.types.is_map(kind):
        return is_readable(kind.value_type)
    return bool(pa.types.is_primitive(kind) or pa.types.is_decimal(kind) or kind == pa.string())


def _within(kind: pa.DataType) -> Iterator[pa.DataType]:
    """The type and every type nested in it."""
    yield kind
    for number in range(kind.num_fields):
        yield from _within(kind.field(number).type)


class JsonTypes:
    """Translates between the types of a source's columns and the types that Arrow's reader is asked for."""

    def __init__(self, kinds: Sequence[pa.DataType]) -> None:
        every = [inner for kind in kinds for inner in _within(kind)]
        self._has_decimals = any(map(pa.types.is_decimal, every))
        structs = filter(pa.types.is_struct, every)
        # The spelling that is read, by the name in upper case.
        self._spellings = {field.name.upper(): field.name.lower() for struct in structs for field in struct}

    def unsafe(self, values: pa.BinaryArray) -> pa.BooleanArray | None:
        """Which records must not be given to Arrow's reader; None if all may be."""
        found = pc.match_substring_regex(values, _UNSAFE_DECIMAL) if self._has_decimals else None
        return found if found is not None and found.true_count else None

    def learn(self, value: bytes) -> bool:
        """Read nested fields as this record spells them from now on. Returns whether a spelling changed."""
        before = dict(self._spellings)
        for name in before:
            found = re.search(rb'"(%b)"[ \t\n\r]*:' % re.escape(name).encode(), value, re.IGNORECASE)
            if found is not None:
                self._spellings[name] = found[1].decode()
        return before != self._spellings

    def misread(self, text: bytes, values: pa.BinaryArray) -> pa.BooleanArray | None:
        """Which records, the lines of `text`, may spell a nested field in a way that is not read; None if none does."""
        if not self._spellings:
            return None
        found = pa.repeat(False, len(values))
        if b"\\u" in text or not text.isascii():
            found = pc.match_substring_regex(values, _OBSCURE_NAME)
        lower = text.lower()
        for spelling in self._spellings.values():
            if has_other_spellings(text, lower, [spelling]):
                quoted = f'"{spelling}"'
                counts = (pc.count_substring(values, quoted, ignore_case=any_case) for any_case in (True, False))
                found = pc.or_(found, pc.not_equal(*counts))
        return found if found.true_count else None

    def to_read(self, kind: pa.DataType) -> pa.DataType:
        """The type to ask Arrow's reader for."""
        if pa.types.is_decimal(kind):
            return pa.decimal256(_WIDEST_DECIMAL, kind.scale)
        if pa.types.is_struct(kind):
            return pa.struct([(self._spellings[field.name.upper()], self.to_read(field.type)) for field in kind])
        return pa.list_(self.to_read(kind.value_type)) if pa.types.is_list(kind) else kind

    def from_read(self, column: pa.Array, kind: pa.DataType) -> pa.Array:
        """A column that was read as `to_read(kind)`, as `kind`. Raises `ArrowInvalid` if a decimal does not fit."""
        if column.type == kind:
            return column
        if pa.types.is_struct(kind):
            fields = [self.from_read(child, field.type) for child, field in zip(column.flatten(), kind, strict=True)]
            return pa.StructArray.from_arrays(fields, fields=list(kind), mask=column.is_null())
        if pa.types.is_list(kind):
            items = self.from_read(column.values, kind.value_type)
            return pa.ListArray.from_arrays(column.offsets, items, type=kind, mask=column.is_null())
        return column.cast(kind)
