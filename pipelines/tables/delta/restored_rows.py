"""Counts the rows that a restore takes out of a Delta table and brings back, from the statistics in its log."""

from collections.abc import Mapping, Sequence
from typing import Any

from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.file_changes import actions_of, rows_of
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.delta.subtraction import Inseparable, Subtraction, subtract


def rows_text(
    log: DeltaLog, commits: Mapping[int, Commit], undone: Subtraction | None, returning: Sequence[Any]
) -> str:
    """The counts in brackets, after a space; empty if the log lacks one.

    undone: what is taken out of the `commits`; None for all of them.
    returning: the `AddFile` actions of the files that come back. They may include some that the table has.
    """
    # Such a commit may add files that the table has already, as one that computes statistics does.
    if any(each.added and not each.changes_rows and each.operation != "OPTIMIZE" for each in commits.values()):
        return ""
    try:
        undone = subtract(commits, commits.keys()) if undone is None else undone
    except Inseparable:
        return ""
    surplus = actions_of(log, "add", {file.path: version for file, version in undone.surplus.items()})
    paths = {file.path for file in undone.returning}
    counts = [file.numLogicalRecords() for file in returning if file.path() in paths]
    lost = [None] if surplus is None else [rows_of(each) for each in surplus.values()]
    if None in lost or len(counts) != len(paths) or not all(each.isDefined() for each in counts):
        return ""
    loses, gets = sum(filter(None, lost)), sum(int(each.get()) for each in counts)
    # A MERGE or an OPTIMIZE also writes the unchanged rows of a file again.
    return f" (it loses {loses:,}, and gets back {gets:,} earlier ones)" if paths else f" ({loses:,} so far)"
