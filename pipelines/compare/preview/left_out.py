"""Keeps a column that is left out of a preview from hiding a change.

Only a value that is plainly a time, a number or a UUID can be left out of changed code. So structs and JSON are first
taken apart, even without a plan.
"""

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from itertools import islice
from pathlib import Path
from typing import Any

from pipelines.compare.case import Column, Rule
from pipelines.compare.cells import Cells
from pipelines.compare.row_files import read_rows

# How many rows show the fields of a column.
_SAMPLE = 1000
_OTHER = "other"
_TEXTS = {
    "UUID": re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}"),
    "time": re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.]+(Z|[+-][\d:]+)?)?"),
    "number": re.compile(r"-?\d+(\.\d+)?([eE][+-]?\d+)?"),
}


def with_seen_fields(columns: Sequence[Column], rows: Path) -> list[Column]:
    """The columns, with the fields that those have whose values are all structs or JSON objects."""
    sample = list(islice(read_rows(rows, 0), _SAMPLE))
    return [_with_fields(each, [row[at] for row in sample]) for at, each in enumerate(columns)]


def _with_fields(column: Column, values: Sequence[Any]) -> Column:
    objects = [_decoded(each) for each in values if each is not None]
    if column.fields or column.rule != Rule.EXACT or not all(isinstance(each, dict) for each in objects):
        return column
    names = dict.fromkeys(name for each in objects for name in each)
    fields = (_with_fields(Column(name), [each.get(name) for each in objects]) for name in names)
    return replace(column, fields=tuple(fields))


def _decoded(value: Any) -> Any:
    with suppress(TypeError, ValueError):
        return json.loads(value)
    return value


def hidden_change(columns: Sequence[Column], before: Path, after: Path) -> str:
    """Why a column that is left out may hide a change between the rows in these folders; empty if none can."""
    cells = Cells(columns)
    if all(leaf.rule != Rule.VOLATILE for leaf in cells.leaves):
        return ""
    old, new = _kinds(cells, before), _kinds(cells, after)
    for name in sorted(old.keys() & new.keys()):
        if old[name] != new[name]:
            return f"{name} differs in each run, but this code gives it other kinds of values"
        if _OTHER in new[name]:
            return f"{name} differs in each run, and holds more than a time, a number or a UUID"
    return ""


def _kinds(cells: Cells, rows: Path) -> dict[str, set[str]]:
    found = defaultdict(set)
    for row in read_rows(rows, 0):
        for leaf, value in zip(cells.leaves, cells.of(row), strict=True):
            if leaf.rule == Rule.VOLATILE and not leaf.fields:
                found[leaf.name].add(_kind(value))
    return found


def _kind(value: Any) -> str:
    if isinstance(value, str | bytes):
        text = value.decode("latin-1") if isinstance(value, bytes) else value
        return next((kind for kind, pattern in _TEXTS.items() if pattern.fullmatch(text)), _OTHER)
    if isinstance(value, int | float | Decimal):
        return "number"
    return "null" if value is None else _OTHER
