"""Finds the files in which two versions of a table differ from the commits between them, without a Spark job."""

import json
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from pipelines.tables.delta.commit import Commit, FileId
from pipelines.tables.delta.log import DeltaLog

# These add a file that the table already has only together with its removal.
_PLAIN = frozenset({"DELETE", "MERGE", "OPTIMIZE", "RESTORE", "STREAMING UPDATE", "UPDATE", "WRITE"})
# The fields of an `add` that a `remove` may repeat.
_REQUIRED = ("path", "partitionValues", "size", "stats")
_OPTIONAL = ("deletionVector", "tags", "baseRowId", "defaultRowCommitVersion")
# An `add` or a `remove` of the log.
Action = dict[str, Any]


@dataclass(frozen=True)
class FileChanges:
    """What consecutive commits have done. `old` has the first removal of each file that the table had before them.

    last_added: for each path that they have added and left, the version that did so last.
    """

    log: DeltaLog
    old: Mapping[str, Action]
    last_added: Mapping[str, int]

    @classmethod
    def of(cls, log: DeltaLog, commits: Mapping[int, Commit | None]) -> FileChanges | None:
        """None if the commits are not known to show their changes."""
        seen: set[str] = set()
        first_removed: dict[str, int] = {}
        last_added: dict[str, int] = {}
        for version, commit in commits.items():
            if commit is None or commit.operation not in _PLAIN or commit.changes_definition:
                return None
            first_removed |= dict.fromkeys(commit.removed - seen, version)
            seen |= commit.added | commit.removed
            for path in commit.removed:
                last_added.pop(path, None)
            last_added |= dict.fromkeys(commit.added, version)
        old = actions_of(log, "remove", first_removed)
        if old is None or any(each.get("size") is None for each in old.values()):
            return None
        return cls(log, old, last_added)

    def old_as_added(self) -> list[Action] | None:
        """An `add` for each `old` file, if its removal says enough. That serves a check, but lacks statistics for a commit."""
        if any(each.get(name) is None for each in self.old.values() for name in _REQUIRED):
            return None
        repeated = (
            {name: each[name] for name in (*_REQUIRED, *_OPTIONAL) if name in each} for each in self.old.values()
        )
        return [{**each, "modificationTime": 0, "dataChange": True} for each in repeated]

    @cached_property
    def net(self) -> tuple[list[Action], list[Action]] | None:
        """The additions of the files that only the later version has, and the removals of those that only the earlier one has."""
        if (new := actions_of(self.log, "add", self.last_added)) is None:
            return None
        # An earlier rewind has brought these back.
        same = {path for path in new.keys() & self.old.keys() if FileId.of(new[path]) == FileId.of(self.old[path])}
        return [new[path] for path in new.keys() - same], [self.old[path] for path in self.old.keys() - same]


def rows_of(file: Action) -> int | None:
    """The rows that a file gives its table, if the log says."""
    written = json.loads(file.get("stats") or "{}").get("numRecords")
    return None if written is None else int(written) - int((file.get("deletionVector") or {}).get("cardinality", 0))


def actions_of(log: DeltaLog, kind: str, versions: Mapping[str, int]) -> dict[str, Action] | None:
    """For each path, its action of this kind in its version. None unless each has exactly one."""
    paths = defaultdict(set)
    for path, version in versions.items():
        paths[version].add(path)
    found: list[Action] = []
    for version, lines in log.contents(list(paths)):
        actions = (json.loads(line).get(kind) for line in (lines or b"").splitlines() if line.strip())
        found += (each for each in actions if each is not None and each["path"] in paths[version])
    by_path = {each["path"]: each for each in found}
    return by_path if len(by_path) == len(found) == len(versions) else None
