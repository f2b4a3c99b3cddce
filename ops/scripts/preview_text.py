"""The report of a preview as lines of text, from its JSON."""

from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any

from ops.scripts.row_text import row_text
from ops.terminal.output import counted, timestamp
from pipelines.compare.verdict import SAME
from pipelines.host.error_record import ErrorRecord

Json = Mapping[str, Any]
_HEADER = ("table", "same", "only before", "only after")


def preview_lines(report: Json) -> Iterator[str]:
    """A rejection comes first, and the verdict last."""
    if report["rejection"]:
        yield "Deploy would reject this change:"
        yield from _error_lines(report["rejection"])
    if report["since_ms"] is not None:
        read = counted(report["records"], "record")
        yield f"Revision {report['revision']} beside this code, on the {read} since {timestamp(report['since_ms'])} UTC."
    if report["tables"]:
        yield from _table_lines(report["tables"])
    for query in report["queries"]:
        yield from _query_lines(query)
    yield from (f"Not compared: {each}." for each in report["doubts"])
    yield from (f"Notice: {each}." for each in report["notices"])
    yield f"Verdict: {report['verdict']}. Nothing was deployed. Spark wrote only to scratch space."


def _table_lines(tables: Sequence[Json]) -> Iterator[str]:
    rows = [(each["table"], *(f"{each[name]:,}" for name in ("same", "only_before", "only_after"))) for each in tables]
    widths = [max(map(len, column)) for column in zip(_HEADER, *rows, strict=True)]

    def line(cells: Sequence[str]) -> str:
        return "   ".join([cells[0].ljust(widths[0]), *map(str.rjust, cells[1:], widths[1:], strict=True)])

    yield line(_HEADER)
    for table, cells in zip(tables, rows, strict=True):
        yield f"{line(cells)}   {'; '.join(_findings(table))}".rstrip()
        for sign, side in (("-", "before"), ("+", "after")) if table["samples"] else ():
            yield from (f"  {sign} {row_text(row)}" for row in table["samples"][side])
        yield from (f"  {name} is left out: {why}" for name, why in table["left_out"].items())


def _findings(table: Json) -> Iterator[str]:
    if table["reason"]:
        yield f"{table['verdict']}: {table['reason']}"
    yield from table["schema_changes"]
    sums = table["sums"] or {}
    if others := [name for name in table["columns"] if name not in sums]:
        yield f"other values in {', '.join(others)}"
    for name, (before, after) in sums.items():
        yield f"{name}: sum {Decimal(before):,} → {Decimal(after):,}"


def _query_lines(query: Json) -> Iterator[str]:
    name = query["query"]
    if query["reason"] and query["verdict"] != SAME:
        yield f"Query {name} is {query['verdict']}: {query['reason']}."
    if query["failure"]:
        yield from _error_lines(query["failure"])
    if query["starts_empty"]:
        yield f"Query {name} starts with empty state on both sides, because {query['starts_empty']}."
    if query["uncalled_function"]:
        yield (
            f"The function {query['uncalled_function']} was not called. With --call {name}, the preview compares what it "
            "writes through Spark; whatever it does through Python's own clients then really happens, up to three times."
        )


def _error_lines(stored: Json) -> Iterator[str]:
    error = ErrorRecord.from_json(stored)
    yield from (f"  {frame.place}: {frame.source}".removesuffix(": ") for frame in error.frames[-1:])
    yield f"  {error.summary}"
    yield from (f"  {name}: {value}" for name, value in error.details.items())
    if error.hint:
        yield f"  hint: {error.hint}"
