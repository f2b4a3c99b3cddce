"""Finds the files that take some commits out of a Delta table, and leave all others in. No row is rewritten.

To undo a commit, its files give way to those that it has removed. A compaction may have mixed its rows with others since,
and is then undone first. The log does not say which of its inputs went into which file, so all of them return.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from pipelines.tables.delta.commit import Commit, FileId


class Inseparable(Exception):
    """A file that the commit of this `version` has added was changed by one that stays."""

    def __init__(self, version: int) -> None:
        super().__init__(version)
        self.version = version


class Subtraction(NamedTuple):
    """The files to remove and to add back, each with the last version that has added it; None if it is older."""

    surplus: dict[FileId, int]
    returning: dict[FileId, int | None]


def subtract(commits: Mapping[int, Commit], undone: Collection[int]) -> Subtraction:
    """`commits` are consecutive, up to the newest. `undone` are the versions to take out. Raises `Inseparable`."""
    added_in: dict[FileId, int] = {}
    # Of the files that these commits have added: those that the table has now, and those with undone changes.
    listed: set[FileId] = set()
    tainted: set[FileId] = set()
    reversible = []
    for version, commit in commits.items():
        added, removed = commit.added_ids, commit.removed_ids
        if version in undone or (not commit.changes_rows and not removed.isdisjoint(tainted)):
            tainted |= added
            reversible.append(version)
        added_in |= dict.fromkeys(added, version)
        listed -= removed
        listed |= added
    wanted = set(listed)
    for version in reversed(reversible):
        added = commits[version].added_ids
        if version not in undone and wanted.isdisjoint(added):
            # An earlier rewind has undone this compaction.
            continue
        if not added <= wanted:
            raise Inseparable(version)
        wanted -= added
        wanted |= commits[version].removed_ids
    return Subtraction(
        {file: added_in[file] for file in listed - wanted}, {file: added_in.get(file) for file in wanted - listed}
    )
