"""The sentences of a rewind's plan. A query's `name` is the one that an option takes."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from ops.terminal.output import counted, timestamp
from pipelines.scripts.deployment.declared_tables import PROMISE, WRITES, writes_option
from pipelines.undo.query_plan import Difference, QueryPlan, ReaderPlan
from pipelines.undo.sink_plan import Undeclared


def table_lines(plan: QueryPlan) -> list[str]:
    """What becomes of a query's rows."""
    if plan.sink.tables:
        return [f"  Table {each.location}: {each.text}." for each in plan.sink.tables]
    return [f"  Sink {each.sink}: {each.text}." for each in (plan.sink, *plan.sink.copies)]


def decision_lines(name: str, plan: QueryPlan) -> Iterator[str]:
    """What the user has to accept of a query, or could avoid, besides its differences."""
    for each in plan.sink.lost_edits:
        yield f"  {name} also undoes {each}. Run that again once the query has caught up."
    if not plan.sink.needs_allow_repeats:
        return
    twice, undeclared = f"  {name} writes rows twice.", plan.sink.undeclared
    if undeclared is None:
        yield twice
    elif undeclared.obstacle:
        yield f"{twice} {WRITES} cannot help with {', '.join(undeclared.targets)}: {undeclared.obstacle}."
    else:
        yield f"{twice} To remove them first, add {' '.join(promise_options(name, undeclared))}. {WRITES} promises {PROMISE}."


def promise_options(name: str, undeclared: Undeclared) -> list[str]:
    """The options with which a rewind restores what a function has written."""
    return [writes_option(name, undeclared.targets), *undeclared.flags]


def difference_line(difference: Difference) -> str:
    """Why a query can end with other rows."""
    return f"  {difference.query} can lose rows or get others: {difference.reason}."


def query_lines(plan: QueryPlan) -> list[str]:
    """Where a query goes back to."""
    point = plan.point
    is_start = point.batch < 0
    place = "its start; rows from before that stay" if is_start else f"batch {point.batch}, revision {point.revision}"
    return [
        f"Query {plan.query} goes back to {timestamp(point.at_ms)} UTC ({place}).",
        *([f"  It reads {counted(plan.offsets_again, 'offset')} again."] if plan.offsets_again else []),
    ]


def reader_lines(plan: ReaderPlan, *, goes_back: bool) -> list[str]:
    """How a query gets the replay. They follow its `query_lines`, if it goes back."""
    lines = [] if goes_back else [f"Query {plan.query} has read no undone row, so it stays where it is."]
    lines += [f"  It passes over the undone versions of {each}." for each in plan.tables]
    if plan.needs_whole_commits:
        lines.append("  For a week it reads whole commits, whatever its limits per batch.")
    return lines


def note_lines(plans: Sequence[tuple[str, QueryPlan]]) -> list[str]:
    """The notes of these named queries, each once."""
    names = defaultdict(list)
    for name, plan in plans:
        for note in dict.fromkeys((*plan.sink.warnings, *plan.notes)):
            names[note].append(name)
    return [
        f"  Note{'' if len(each) == len(plans) else ' on ' + ', '.join(each)}: {note}." for note, each in names.items()
    ]


def effect_lines(plan: QueryPlan) -> list[str]:
    """All that becomes of one query's rows."""
    return [*table_lines(plan), *note_lines([(plan.query, plan)]), *map(difference_line, plan.differences)]
