"""Finds the commits of a Delta table in which someone else has removed or changed rows."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from pipelines.tables.delta.commit import Commit
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.owner import REWIND_NOTE, Owner, stamps_of
from statestore.errors import Unavailable

# The tag of a commit by a backfill with `--allow-differences`. It has the epoch seconds of its slice, as a JSON pair.
ACCEPTED_TAG = "rollforward.accepted"
_RECENT_COMMITS = 1000
_COMMITS_PER_STEP, _READERS = 256, 16
_REPLACING = ("UPDATE", "WRITE", "CREATE OR REPLACE TABLE AS SELECT", "REPLACE TABLE AS SELECT")


@dataclass(frozen=True)
class Edit:
    """A commit that has removed files, and is no compaction, no rewind and not known to be the query's.

    may_upsert: it is of a kind by which a function upserts.
    """

    version: int
    operation: str
    at_ms: int
    may_upsert: bool

    def __str__(self) -> str:
        return f"{self.operation or 'a commit'} in version {self.version}"


class EditHistory:
    """The newest commits of a table that `owner` writes. Each is read once.

    first_stamped: the oldest version with the stamp of the owner's function; None if there is none.
    """

    def __init__(self, log: DeltaLog, owner: Owner) -> None:
        self.first_stamped: int | None = None
        self._log, self._owner = log, owner
        self._newest = -1
        self._recent: dict[int, Commit] = {}
        self._edits: list[Edit] = []
        self._accepted: dict[int, range] = {}
        # Of the files that edits have removed: those whose commit is still to be read, and those written before `since_ms`.
        self._wanted: set[str] = set()
        self._older: set[str] = set()
        # A removal usually lacks them, so they are taken from the commit that has added the file.
        self._statistics: dict[str, str | None] = {}

    def read(self, newest: int, since_ms: int | None = None) -> Iterator[None]:
        """Read back from the version `newest`, in steps.

        The first call reads the last 1,000 commits and all since `since_ms`, as far as the log has them. A later call
        reads those that were added meanwhile.
        """
        known, self._newest = self._newest, max(self._newest, newest)
        with ThreadPoolExecutor(_READERS, thread_name_prefix="delta-history") as readers:
            for first in range(newest, known, -_COMMITS_PER_STEP):
                versions = range(first, max(known, first - _COMMITS_PER_STEP), -1)
                for version, lines in zip(versions, readers.map(self._lines, versions), strict=True):
                    if lines is None:
                        return
                    about = _commit_info(lines)
                    is_old = since_ms is None or about.get("timestamp", since_ms) < since_ms
                    if known < 0 and is_old and version <= newest - _RECENT_COMMITS:
                        self._older = set() if since_ms is None else set(self._wanted)
                        return
                    self._add(version, commit := Commit.parse(lines), about)
                    if found := commit.added & self._wanted:
                        files = (each["add"] for each in _actions(lines) if "add" in each)
                        self._statistics |= {each["path"]: each.get("stats") for each in files if each["path"] in found}
                        self._wanted -= found
                yield

    def catch_up(self, newest: int) -> None:
        """Like `read`, at once."""
        for _ in self.read(newest):
            pass

    def recent(self) -> list[Commit]:
        """The last 1,000 commits, as far as the log has them, oldest first."""
        return [self._recent[version] for version in sorted(self._recent)[-_RECENT_COMMITS:]]

    def edits(self) -> list[Edit]:
        """Newest first."""
        return sorted(self._edits, key=lambda edit: -edit.version)

    def is_accepted(self, edit: Edit, time_s: int) -> bool:
        """Whether a later backfill with `--allow-differences` has written the rows of this time."""
        return any(version > edit.version and time_s in seconds for version, seconds in self._accepted.items())

    def actions(self, edit: Edit, *, with_older: bool = True) -> list[dict[str, Any]]:
        """The lines of its commit. Without `with_older`, the removals of files from before `since_ms` are left out."""
        if (lines := self._lines(edit.version)) is None:
            raise Unavailable("the Delta table's log was cleaned up during the backfill", version=edit.version)
        actions = _actions(lines)
        for file in (each["remove"] for each in actions if "remove" in each):
            file["stats"] = self._statistics.get(file["path"]) or file.get("stats")
        return [each for each in actions if with_older or each.get("remove", {}).get("path") not in self._older]

    def _lines(self, version: int) -> bytes | None:
        return self._log.folder.read(self._log.commit_file(version))

    def _add(self, version: int, commit: Commit, about: dict[str, Any]) -> None:
        if version > self._newest - _RECENT_COMMITS:
            self._recent[version] = commit
        if self._is_of_function(commit):
            self.first_stamped = version if self.first_stamped is None else min(version, self.first_stamped)
        elif self._owner.wrote(commit.applications, commit.note):
            if accepted := (about.get("tags") or {}).get(ACCEPTED_TAG):
                self._accepted[version] = range(*json.loads(accepted))
        elif commit.removed and commit.changes_rows and not commit.note.startswith(REWIND_NOTE):
            self._edits.append(Edit(version, commit.operation, about.get("timestamp", 2**62), _may_upsert(about)))
            self._wanted |= commit.removed

    def _is_of_function(self, commit: Commit) -> bool:
        """In 0.8.0, only a declared function had stamps, and they named no revision."""
        is_by_declaration = self._owner.is_declared or commit.note == commit.stamp
        return is_by_declaration and commit.stamp in stamps_of(self._owner.name)


def _may_upsert(about: dict[str, Any]) -> bool:
    """A MERGE does only if it has a clause that writes the rows of its source."""
    if about.get("operation") != "MERGE":
        return about.get("operation") in _REPLACING
    parameters = about.get("operationParameters") or {}
    listed = (parameters.get(name) or [] for name in ("matchedPredicates", "notMatchedPredicates"))
    clauses = (clause for each in listed for clause in (json.loads(each) if isinstance(each, str) else each))
    return any(clause.get("actionType") in ("update", "insert") for clause in clauses)


def _actions(lines: bytes) -> list[dict[str, Any]]:
    return [json.loads(line) for line in lines.splitlines() if line.strip()]


def _commit_info(lines: bytes) -> dict[str, Any]:
    actions = (json.loads(line) for line in lines.splitlines() if b'"commitInfo"' in line)
    return next((each["commitInfo"] for each in actions if "commitInfo" in each), {})
