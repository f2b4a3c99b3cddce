"""The sentences of a rewind's plan about one query."""

from ops.terminal.output import counted, timestamp
from pipelines.undo.query_plan import Difference, QueryPlan, ReaderPlan


def query_lines(plan: QueryPlan) -> list[str]:
    """Where it goes back to, and what becomes of its rows."""
    point = plan.point
    is_start = point.batch < 0
    place = "its start; rows from before that stay" if is_start else f"batch {point.batch}, revision {point.revision}"
    return [
        f"Query {plan.query} goes back to {timestamp(point.at_ms)} UTC ({place}).",
        *([f"  It reads {counted(plan.offsets_again, 'offset')} again."] if plan.offsets_again else []),
        *effect_lines(plan),
    ]


def effect_lines(plan: QueryPlan) -> list[str]:
    """What becomes of its rows."""
    return [
        *(f"  Sink {each.sink}: {each.text}." for each in (plan.sink, *plan.sink.copies)),
        *(f"  Table {each.location}: {each.text}." for each in plan.sink.tables),
        *(f"  Note: {note}." for note in (*plan.sink.warnings, *plan.notes)),
        *map(_difference_line, plan.differences),
    ]


def reader_lines(plan: ReaderPlan, *, goes_back: bool) -> list[str]:
    """How it gets the replay. They follow its `query_lines`, if it goes back."""
    lines = [] if goes_back else [f"Query {plan.query} has read no undone row, so it stays where it is."]
    lines += [f"  It passes over the undone versions of {each}." for each in plan.tables]
    if plan.needs_whole_commits:
        lines.append("  For a week it reads whole commits, whatever its limits per batch.")
    return [*lines, *map(_difference_line, plan.differences)]


def _difference_line(difference: Difference) -> str:
    return f"  {difference.query} can lose rows or get others: {difference.reason}."
