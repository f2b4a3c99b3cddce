"""Finds the versions of a Delta table that rewinds have undone. Its log has all that this needs."""

from collections.abc import Collection, Iterator, Mapping
from itertools import groupby

from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.delta.offsets import Gap


def gaps_from(log: DeltaLog, first: int) -> list[Gap]:
    """The gaps that end at this version or later, oldest first."""
    newest = int(log.snapshot().version())
    gaps: list[Gap] = []
    for restore, commit in reversed(_restores(log, max(first, 0), newest)):
        assert commit.restored is not None
        # A later rewind may have undone this one too.
        if restore > newest:
            continue
        commits = dict(log.commits(range(commit.restored + 1, restore + 1)))
        if commit.undone is None:
            gaps += _gaps_of(commits, restore)
            newest = commit.restored
        else:
            gaps += _gaps_among(commits, {*commit.undone, restore}, restore)
    return sorted(gap for gap in gaps if gap.last >= first)


def undone_by_restore(log: DeltaLog, marked: int) -> tuple[int, bool] | None:
    """The last version that has the rows of the marked one, and whether a later one is more than an append.

    None if no later version has other rows.
    """
    commits = log.commits(range(marked + 1, log.snapshot().version() + 1))
    changes = {
        version: each for version, each in commits if each is None or each.changes_rows or each.is_query_definition
    }
    if not changes:
        return None
    # A MERGE that has only inserted may update too when its input is cut otherwise.
    others = (each for each in changes.values() if each is not None and each.restored is None)
    return min(changes) - 1, any(each.removed or each.operation == "MERGE" for each in others)


def _restores(log: DeltaLog, first: int, last: int) -> list[tuple[int, Commit]]:
    """The commits of rewinds, with their versions."""
    commits = log.commits(range(first, last + 1))
    return [(version, each) for version, each in commits if each is not None and each.restored is not None]


def _gaps_among(commits: Mapping[int, Commit | None], undone: Collection[int], restore: int) -> Iterator[Gap]:
    """Those of a restore that has left the rows of other writers."""
    changes = (
        version
        for version, each in commits.items()
        if each is None or each.changes_rows or each.restored is not None or version in undone
    )
    for is_undone, run in groupby(changes, undone.__contains__):
        if is_undone:
            versions = list(run)
            yield Gap(versions[0] - 1, versions[-1], restore)


def _gaps_of(commits: Mapping[int, Commit | None], restore: int) -> Iterator[Gap]:
    """A restore of 0.8.0 has several gaps if it has spared what other writers appended during the rewind."""
    removed = {path for commit in commits.values() if commit is not None for path in commit.removed}
    redefines = (last := commits[restore]) is not None and last.changes_definition
    undone: list[int] = []
    for version, commit in commits.items():
        if commit is not None and commit.restored is None and not commit.changes_rows:
            # A stream would stop at a definition that the restore has taken back.
            undone += [version] * (redefines and commit.is_query_definition)
            continue
        is_append = commit is not None and commit.restored is None and not commit.removed
        if commit is None or not is_append or not removed.isdisjoint(commit.added):
            undone.append(version)
        elif undone:
            yield Gap(undone[0] - 1, undone[-1], restore)
            undone = []
    yield Gap(undone[0] - 1, undone[-1], restore)
