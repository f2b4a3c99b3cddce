"""Sorts the commits since a mark by who has changed rows with them, and decides whether a rewind can undo its own."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from pipelines.tables.base import (
    IS_FOLLOWED,
    LATER_POINT,
    NOT_APPENDED,
    OTHER_IDENTITIES,
    OWN_STAMPS,
    SIBLINGS,
    LostEdit,
    Mark,
)
from pipelines.tables.delta.commit import Commit
from pipelines.tables.owner import (
    AFTER_READING,
    BACKFILL_NOTE,
    QUERY_STAMP,
    Owner,
    is_function_application,
    stamps_of,
)

_EDITS = ("DELETE", "UPDATE")
_OTHER = "another writer has changed rows since then"
_UNNAMED = "a commit names only its pipeline, which has a foreachBatch function that is not rewound, or two that write the table"
_UNNAMED_HINT = "rewind all its functions; a write names its query if it is made through the batch's `sparkSession`"
_NOT_REPLAYED = "a query that the replaying code lacks has appended rows since then, which would stay"
_NOT_REPLAYED_HINT = f"keep that query in the code that replays, or {LATER_POINT}"
_AFTER_READING = "another writer has appended rows since then, which may depend on the rows to remove"


class Obstacle(NamedTuple):
    """Why the commit of this `version` rules a rewind out."""

    reason: str
    version: int
    operation: str
    hint: str = LATER_POINT


@dataclass
class Writers:
    """The versions that have changed rows since a mark, by kind. Those that a rewind has undone since are left out.

    own: the query's. `rewrites` are those among them that were more than appends.
    shared: the appends and rewinds of others, which stay.
    edits: the DELETEs and UPDATEs of people.
    obstacles: all the rest.
    """

    commits: Mapping[int, Commit]
    own: list[int] = field(default_factory=list)
    rewrites: list[int] = field(default_factory=list)
    shared: list[int] = field(default_factory=list)
    edits: list[int] = field(default_factory=list)
    obstacles: list[Obstacle] = field(default_factory=list)

    @classmethod
    def of(cls, commits: Mapping[int, Commit], mark: Mark, owner: str) -> Writers:
        """For all `commits` since the mark, in order. `owner` is "pipeline/query"."""
        found = cls(commits)
        # The oldest versions to which a later rewind has gone back: one of this query, and one of any.
        own_kept = any_kept = max(commits, default=0)
        for version, commit in reversed(list(commits.items())):
            is_ours = is_own(commit, mark, owner)
            if commit.restored is not None:
                any_kept = min(any_kept, commit.restored)
                own_kept = min(own_kept, commit.restored) if is_ours else own_kept
            if not commit.changes_rows:
                continue
            if is_ours:
                if commit.restored is None and version <= own_kept:
                    found._add_own(version, commit)
            elif _is_edit(commit, mark):
                if version <= any_kept:
                    found.edits.insert(0, version)
            elif reason := _why_not_shared(commit, mark, owner):
                found.obstacles.insert(0, Obstacle(reason[0], version, commit.operation, reason[1]))
            else:
                found.shared.insert(0, version)
        return found

    def _add_own(self, version: int, commit: Commit) -> None:
        self.own.insert(0, version)
        # A backfill reads the table only to leave out what it has.
        has_read = _has_read(commit) and not commit.note.startswith(BACKFILL_NOTE)
        if has_read or not _is_append(commit):
            self.rewrites.insert(0, version)

    @property
    def lost_edits(self) -> tuple[LostEdit, ...]:
        """The `edits`, without their conditions."""
        return tuple(LostEdit(version, self.commits[version].operation) for version in self.edits)

    @property
    def obstacle(self) -> Obstacle | None:
        """The first reason against a new rewind."""
        if self.obstacles:
            return self.obstacles[0]
        return self._at(NOT_APPENDED, self.shared[0]) if self.shared and self.rewrites else None

    def late_obstacle(self, accepted_edits: Collection[int]) -> Obstacle | None:
        """The same once a rewind has its plan. What others have appended since its check stays, so that it can end."""
        late = [self._at(_OTHER, version) for version in self.edits if version not in accepted_edits]
        late += (each for each in self.obstacles if not _is_append(self.commits[each.version]))
        return late[0] if late else None

    @property
    def has_other_rows(self) -> bool:
        """Whether a restore has to leave what others have done."""
        return bool(self.shared or self.obstacles)

    def _at(self, reason: str, version: int) -> Obstacle:
        return Obstacle(reason, version, self.commits[version].operation)


def is_own(commit: Commit, mark: Mark, owner: str) -> bool:
    """Whether the query "pipeline/query" has written the commit, as far as its mark shows."""
    query = Owner(owner, (mark["identity"], *mark.get(OTHER_IDENTITIES, ())), stamps=mark.get(OWN_STAMPS, ()))
    return query.wrote(commit.applications, commit.note)


def _is_edit(commit: Commit, mark: Mark) -> bool:
    # Release 0.8.0 did not notice a function's commits without a stamp.
    is_known = OWN_STAMPS not in mark or mark.get(IS_FOLLOWED, False)
    return is_known and commit.operation in _EDITS and not commit.stamp and not commit.applications


def _why_not_shared(commit: Commit, mark: Mark, owner: str) -> tuple[str, str] | None:
    """Why the rows of another writer's commit cannot stay while the query's are removed, with a hint."""
    own, of_pipeline = stamps_of(owner)
    if OWN_STAMPS in mark and commit.stamp == of_pipeline:
        return _UNNAMED, _UNNAMED_HINT
    # The query's own stamp is that of another checkpoint, or of another kind of sink.
    if not mark.get(IS_FOLLOWED) or commit.stamp in (own, of_pipeline):
        return _OTHER, LATER_POINT
    if commit.restored is not None:
        return None
    if not _is_append(commit):
        return _OTHER, LATER_POINT
    # Only the stamp of its query shows whether an exactly-once append has read the table.
    is_unknown = any(map(is_function_application, commit.applications)) and not commit.stamp.startswith(QUERY_STAMP)
    if is_unknown or _has_read(commit):
        return _AFTER_READING, LATER_POINT
    pipeline, _, query = commit.stamp.removeprefix(QUERY_STAMP).partition("/")
    if pipeline == owner.partition("/")[0] and query not in mark.get(SIBLINGS, (query,)):
        return _NOT_REPLAYED, _NOT_REPLAYED_HINT
    return None


def _is_append(commit: Commit) -> bool:
    if commit.removed:
        return False
    if commit.operation == "WRITE":
        return commit.parameters.get("mode") in ("Append", "ErrorIfExists", "Ignore")
    if commit.operation == "STREAMING UPDATE":
        return commit.parameters.get("outputMode") == "Append"
    return commit.operation == "CREATE TABLE AS SELECT"


def _has_read(commit: Commit) -> bool:
    return commit.has_read or (bool(commit.stamp) and commit.note.endswith(AFTER_READING))
