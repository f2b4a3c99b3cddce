"""Columns from a Schema Registry, written into the text of CREATE STREAM and CREATE TABLE.

The stored statement then lists them, so its meaning does not change when the subject gets a new version.
"""

from __future__ import annotations

import re

from pipelines.formats import schemas
from pipelines.formats.base import Format
from pipelines.formats.registry import FORMATS
from pipelines.sql.codes import Code
from pipelines.sql.error import Refusal, locate, reject
from pipelines.sql.parser.statement import read_statement
from pipelines.sql.parser.statements import without_variables
from pipelines.sql.parser.tokens import BOM, Cursor, read_statements
from pipelines.sql.parser.tree import STREAM, CreateAs, CreateSource
from pipelines.sql.planner.formats import Formats, read_formats
from pipelines.sql.planner.properties import SOURCE_PROPERTIES, check_properties, read_topic
from pipelines.sql.types import SqlType

# What to insert into the text, and where.
_Insertion = tuple[int, str]


def with_inferred_columns(text: str) -> str:
    """The script with the key or value columns that its sources leave out. Line numbers stay the same.

    Raises `SqlError`, and `InvalidConfig` if a format needs a registry and none is configured.
    """
    named = re.compile("|".join(f"'{name}'" for name, form in FORMATS.items() if form.schema_type), re.IGNORECASE)
    expanded = without_variables(text.removeprefix(BOM))
    if not named.search(expanded):
        return text
    text, insertions = expanded, []
    try:
        for cursor in read_statements(text):
            if cursor.word() == "CREATE":
                insertions += _insertions(cursor)
    except Refusal as refusal:
        raise locate(text, refusal) from None
    for at, added in reversed(insertions):
        text = text[:at] + added + text[at:]
    return text


def _insertions(cursor: Cursor) -> list[_Insertion]:
    statement = read_statement(cursor)
    if not isinstance(statement, CreateSource | CreateAs) or statement.properties is None:
        return []
    items = statement.properties.items
    properties = check_properties(
        statement.properties,
        SOURCE_PROPERTIES if isinstance(statement, CreateSource) else tuple(item.name for item in items),
    )
    formats, topic = read_formats(properties, Formats()), read_topic(properties)
    key, value = (
        FORMATS[name] if name and FORMATS[name].schema_type else None for name in (formats.key, formats.value)
    )
    if key or value:
        schemas.current()
    if isinstance(statement, CreateAs) or topic is None:
        return []
    roles, at = {column.role for column in statement.columns or ()}, statement.columns_at
    keys, values = [], []
    if key and not roles & {"KEY", "PRIMARY KEY"}:
        role = "KEY" if statement.kind == STREAM else "PRIMARY KEY"
        if (found := _latest(key, schemas.subject_of(topic[0], key=True), at)) is not None:
            keys = [f"{column} {role}" for column in _columns(found, "ROWKEY" if key.unwraps else "")]
    if value and "" not in roles:
        values = _value_columns(value, schemas.subject_of(topic[0], key=False), at, wrapped=formats.wrapped)
    if statement.columns is None:
        return [(at, f"({', '.join([*keys, *values])}) ")] if values else []
    closing = max(token.start for token in cursor.tokens if token.start < statement.end)
    return [(at + 1, "".join(f"{each}, " for each in keys)), (closing, "".join(f", {each}" for each in values))]


def _value_columns(form: Format, subject: str, at: int, *, wrapped: bool) -> list[str]:
    found = _latest(form, subject, at)
    if found is None:
        hint = "register a schema under it, or list the columns"
        raise reject(Code.MISSING_COLUMNS, at, f"the Schema Registry has no subject '{subject}'", hint)
    if wrapped and found.kind != "struct":
        hint = "set WRAP_SINGLE_VALUE=false to read it as the column ROWVAL"
        raise reject(
            Code.FORMAT_MISMATCH, at, f"subject '{subject}' describes a {found.sql}, which has no fields", hint
        )
    return _columns(found, "" if wrapped else "ROWVAL")


def _latest(form: Format, subject: str, at: int) -> SqlType | None:
    schema = schemas.current().latest(subject)
    if schema is None:
        return None
    if schema.type != form.schema_type:
        message = f"subject '{subject}' has a schema of type {schema.type}, but the format is {form.name.upper()}"
        raise reject(Code.FORMAT_MISMATCH, at, message, "change the format")
    try:
        found = form.codec_class.type_of(schema)
        _require_quotable(found)
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        message = f"the schema of subject '{subject}' gives no columns: {error}"
        raise reject(Code.FORMAT_MISMATCH, at, message, "list the columns") from None
    return found


def _require_quotable(type_: SqlType) -> None:
    """A name from the registry becomes SQL text, and must not be able to end its quotes."""
    for name in type_.names:
        if not name or "`" in name or "${" in name or not name.isprintable():
            raise ValueError(f"{name[:50]!r} cannot be a name in SQL")
    for inner in type_.inner:
        _require_quotable(inner)


def _columns(type_: SqlType, whole: str) -> list[str]:
    """The fields as column definitions, or with `whole`, one column of that name."""
    pairs = [(whole, type_)] if whole else zip(type_.names, type_.inner, strict=True)
    return [f"`{name}` {inner.sql}" for name, inner in pairs]
