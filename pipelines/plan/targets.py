"""The entries of a function's `seen_targets`. One that is only a location can be declared, and all others are words."""

from collections.abc import Collection

from pipelines.config.locations import URL
from pipelines.plan.refs import is_unknown_command

# With either of these, the record is incomplete.
UNLISTED, FURTHER = "targets that Spark has not reported", "further targets"
# Each follows a location that was written in a way that no rewind can take back.
BY_SCRIPT = " from the script's own thread"
UNSTAMPED = " without Rollforward's stamp"
UNRECORDED = " other than by an exactly-once append"


def is_declarable(target: str) -> bool:
    """Whether `--writes` can name the entry."""
    return bool(URL.match(target)) and not target.endswith((BY_SCRIPT, UNSTAMPED, UNRECORDED))


def undeclared_among(seen: Collection[str], declared: Collection[str]) -> list[str]:
    """The entries that rule out a rewind of the `declared` tables."""
    written = {*seen, *declared}
    return [
        each
        for each in seen
        if each not in declared and not is_unknown_command(each)
        # What the script writes is its own affair, unless the function has that table too.
        if each.removesuffix(BY_SCRIPT) in written
    ]
