"""Reads a client's text as a statement."""

import re

from pipelines.metastore.statement import DROP, START, STOP, Statement, deploy_script, sql_statement
from pipelines.sql import Code, SqlError, parse_statement
from pipelines.sql.error import invalid_input
from pipelines.sql.parser.statements import count_statements
from pipelines.sql.parser.tree import (
    AlterSource,
    Control,
    CreateAs,
    CreateSource,
    CreateType,
    Drop,
    DropType,
    InsertSelect,
)

_CONTROL = re.compile(r"\s*(?P<verb>RESUME|PAUSE|DROP\s+PIPELINE)\s+(?P<name>[A-Za-z0-9_]+)\s*;?\s*", re.IGNORECASE)
_VERBS = {"RESUME": START, "PAUSE": STOP}


def read_statement(text: str, pipeline: str = "") -> Statement:
    """Classify a client's text as a statement. A script needs a `pipeline` name; a single statement does not.

    Raises `InvalidInput`, or `SqlError` if a single statement cannot be parsed.
    """
    if "\0" in text:
        raise invalid_input(Code.SYNTAX_ERROR, "the statement contains a NUL character", hint="send UTF-8 text")
    found = _CONTROL.fullmatch(text)
    if found is not None:
        kind = _VERBS.get(found["verb"].upper(), DROP)
        return Statement(kind, found["name"].lower(), text.strip())
    if not pipeline and _defines(text):
        return sql_statement(text)
    if not pipeline:
        raise invalid_input(
            Code.INVALID_STATEMENT,
            "the script has no pipeline name",
            hint="set `pipeline`, or send a single CREATE, ALTER, DROP, TERMINATE or INSERT INTO ... SELECT statement",
        )
    return deploy_script(text, pipeline)


def _defines(text: str) -> bool:
    """Whether the text is one statement that defines or drops a stream, a table or a query. Raises `SqlError`."""
    try:
        found = parse_statement(text).statement
    except SqlError as error:
        if error.code == Code.SCRIPT_TOO_LARGE or count_statements(text) == 1:
            raise
        return False
    if isinstance(found, Control):
        return found.action == "TERMINATE" and found.query is not None
    return isinstance(found, CreateSource | CreateAs | AlterSource | CreateType | DropType | InsertSelect | Drop)
