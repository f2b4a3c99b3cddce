"""The options and the report of `deploy --replace` and `deploy --dry-run`."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from ops.terminal.output import answer, counted, say, table

if TYPE_CHECKING:
    from ops.undo.outlook import Outlook
    from pipelines.config.settings import Settings
    from pipelines.plan.replacement import QueryChange

Replace = Annotated[
    bool,
    typer.Option("--replace", help="Give a deployed pipeline this code. It keeps its offsets, topics and state."),
]
KeepUndelivered = Annotated[
    bool,
    typer.Option(
        "--keep-undelivered",
        help="Replace a script even if it cannot recompute the rows that its sink has not received. The sink gets them as they are.",
    ),
]
StartFresh = Annotated[
    list[str] | None,
    typer.Option(
        metavar="QUERY",
        help="With --replace, discard the state and offsets of a script's query, and start it from its startingOffsets.",
    ),
]
AllowDifferences = Annotated[
    list[str] | None,
    typer.Option(
        metavar="QUERY",
        help="Accept that this query gains an aggregate or a join's column without its history, or that reverted code "
        "reads a data file that has changed.",
    ),
]
DryRun = Annotated[
    bool,
    typer.Option(
        "--dry-run",
        help="Show where each query would run, what --replace would do to it, and the new topics. Store nothing. The script's own code still runs.",
    ),
]


def show_changes(changes: Sequence[QueryChange]) -> None:
    """Print one row per query, then notes on how state migrations affect the results."""
    rows = [
        (each.query, each.change, ", ".join(f"{name}: {fate}" for name, fate in each.stores.items()), each.reason)
        for each in changes
    ]
    if rows:
        table(("query", "change", "stores", "reason"), rows)
    for each in changes:
        for note in each.notes:
            say(f"{each.query}: {note}.")


def show_undo_limits(undo: Mapping[str, Outlook]) -> None:
    """Print the reasons behind the column `undo`."""
    for query, outlook in undo.items():
        if outlook.has_limits:
            say(f"Undo of {query}: {outlook.describe()}.")


def nothing_changed(remains: Sequence[str]) -> str:
    """The last line of a dry run, given what `remains` of the writes that a script has made during its check."""
    return f"The script has left changes in {', '.join(remains)}." if remains else "Nothing was changed."


def show_dry_run(
    settings: Settings,
    pipeline: str,
    changes: Sequence[QueryChange],
    *,
    json: bool,
    remains: Sequence[str] = (),
    **fields: object,
) -> None:
    """Print a deploy's changes to queries, and its new topics. `fields` are added to the JSON."""
    from ops.machine.registry import registry_of
    from pipelines.metastore.owners import NameTaken
    from pipelines.metastore.topic_preview import topics_to_create
    from statestore.errors import RollforwardError

    topics, problem = None, None
    with registry_of(settings, refreshes=False, reads_only=True) as registry:
        is_new = registry.find(pipeline) is None
    try:
        topics = topics_to_create(pipeline, changes, settings, is_new=is_new)
    except NameTaken:
        raise
    except RollforwardError as error:
        # A dry run also serves to check code whose source topics do not exist yet.
        problem = str(error)
    if json:
        fields |= {"new_topics": topics, "new_topics_error": problem}
        answer({"pipeline": pipeline, "dry_run": True, "changes": [each.to_json() for each in changes], **fields})
    else:
        show_changes(changes)
        if topics:
            table(("new topic", "partitions"), [(name, str(count)) for name, count in topics.items()])
            say(f"Would create {counted(len(topics), 'topic')} with {counted(sum(topics.values()), 'partition')}.")
        else:
            say(f"Cannot list the new topics: {problem}" if problem else "Would create no topics.")
        say(nothing_changed(remains))
