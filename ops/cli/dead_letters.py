"""`dead-letters`: list and export the records that a pipeline's queries rejected."""

from __future__ import annotations

import os
from collections.abc import Iterable
from json import dumps
from pathlib import Path
from typing import Annotated, Any

import typer

from ops.cli.context import registry_of, settings_of_here
from ops.cli.options import Json, PipelineName
from ops.cli.output import answer, counted, say, table
from statestore.errors import InvalidInput


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command(
        "dead-letters",
        epilog="[bold]rollforward dead-letters sales[/]\n\n"
        "[bold]rollforward dead-letters sales --query totals --reason 'does not fit' --export bad.jsonl[/]",
    )(dead_letters)


def dead_letters(
    pipeline: PipelineName,
    query: Annotated[str | None, typer.Option(help="Only the letters of this query.")] = None,
    reason: Annotated[str | None, typer.Option(help="Only the letters whose reason contains this text.")] = None,
    export: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write the letters to a new file as JSON Lines. Use - for stdout."),
    ] = None,
    json: Json = False,
) -> None:
    """Count a pipeline's dead letters by query and reason, or export them."""
    from pipelines.deploy import deployed_queries
    from pipelines.reads.dead_letters import read_letters

    settings = settings_of_here()
    with registry_of(settings) as registry:
        row = registry.pipeline(pipeline)
    known = sorted({each.stage.query for each in deployed_queries(row)})
    if query is not None and query.lower() not in known:
        raise InvalidInput("pipeline has no such query", query=query, queries=", ".join(known))
    letters = (
        each
        for each in read_letters(row, settings.kafka_config())
        if (query is None or each["query"] == query.lower()) and (reason or "").lower() in each["reason"].lower()
    )
    if export is None:
        _summary(letters, as_json=json)
    elif str(export) == "-":
        for each in letters:
            answer(each)
    elif json:
        answer({"file": str(export), "letters": _export(letters, export)})
    else:
        say(f"Wrote {counted(_export(letters, export), 'dead letter')} to {export}.")


def _summary(letters: Iterable[dict[str, Any]], *, as_json: bool) -> None:
    from pipelines.reads.dead_letters import kind_of

    groups: dict[tuple[str | None, str], dict[str, Any]] = {}
    for each in letters:
        query, kind = each["query"], kind_of(each["reason"])
        group = groups.setdefault((query, kind), {"query": query, "reason": kind, "count": 0})
        group |= {"count": group["count"] + 1, "latest": each}
    ordered = sorted(groups.values(), key=lambda group: (-group["count"], group["query"] or "", group["reason"]))
    if as_json:
        answer({"letters": sum(group["count"] for group in ordered), "reasons": ordered})
    elif not ordered:
        say("No dead letters.")
    else:
        place = "{source_topic}, partition {source_partition}, offset {source_offset}"
        table(
            ["query", "letters", "latest reason", "latest source record"],
            [[g["query"], g["count"], g["latest"]["reason"], place.format_map(g["latest"])] for g in ordered],
        )


def _export(letters: Iterable[dict[str, Any]], path: Path) -> int:
    """Write all letters or no file. Only its owner can read it, because it holds records."""
    count = 0
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
        try:
            for each in letters:
                file.write(dumps(each, ensure_ascii=False) + "\n")
                count += 1
        except BaseException:
            path.unlink()
            raise
    return count
