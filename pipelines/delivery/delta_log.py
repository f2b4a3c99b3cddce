"""What a Delta table's log says about the batches of a writer."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from pyspark.sql import SparkSession

from pipelines.delivery.hadoop import Folder

_COMMITS_MAX = 1000
# How the `userMetadata` of our own commits begins. "pipeline/query" follows.
BACKFILL_NOTE = "Rollforward backfill of "
REWIND_NOTE = "Rollforward rewind of "


def delta_version(session: SparkSession) -> str:
    """The version of Delta's jar."""
    java: Any = session._jvm
    return str(java.io.delta.package.VERSION())


def delta_table(session: SparkSession, *, path: str = "", name: str | None = None) -> Any:
    """The JVM's DeltaTable with this name, or else at this path; None if there is none yet."""
    java: Any = session._jvm
    tables = java.io.delta.tables.DeltaTable
    if name is not None:
        return tables.forName(session._jsparkSession, name) if session.catalog.tableExists(name) else None
    return tables.forPath(session._jsparkSession, path) if tables.isDeltaTable(session._jsparkSession, path) else None


def committed_version(table: Any, application: str) -> int:
    """The last `txnVersion` that the writer `application` (a `txnAppId`) committed to a Delta table; -1 if none.

    A streaming query uses its batch id as `txnVersion` and its query id as `txnAppId`.
    """
    return -1 if table is None else int(table.deltaLog().startTransaction().txnVersion(application))


def deletion_vector_url(session: SparkSession, table: Any, storage_type: str, place: str) -> str:
    """The file of a deletion vector that is not inline, from its `storageType` and `pathOrInlineDv` in the log."""
    java: Any = session._jvm
    vector = {"storageType": storage_type, "pathOrInlineDv": place}
    line = json.dumps({"remove": {"path": "any", "deletionVector": vector}})
    action = java.org.apache.spark.sql.delta.actions.Action.fromJson(line)
    return str(action.deletionVector().absolutePath(table.deltaLog().dataPath()).toString())


@dataclass(frozen=True)
class Commit:
    """One commit of a Delta log: the data files that it added and removed, and its `txnAppId`s.

    changes_rows: False if it only rearranges them, as OPTIMIZE does.
    rows: how many it wrote, if the log says.
    operation: such as WRITE or DELETE. `note` is its `userMetadata`.
    batches: the `txnVersion` of each application.
    """

    added: frozenset[str]
    removed: frozenset[str]
    applications: frozenset[str]
    changes_rows: bool
    rows: int | None
    operation: str = ""
    note: str = ""
    batches: Mapping[str, int] = field(default_factory=dict, hash=False)

    @classmethod
    def parse(cls, lines: bytes) -> Commit:
        """Parse one JSON commit file of the Delta log."""
        actions = [json.loads(line) for line in lines.splitlines() if line.strip()]

        def values(action: str, name: str) -> frozenset[Any]:
            return frozenset(each[action].get(name) for each in actions if action in each)

        about: dict[str, Any] = next((each["commitInfo"] for each in actions if "commitInfo" in each), {})
        rows = (about.get("operationMetrics") or {}).get("numOutputRows")
        changes_rows = bool((values("add", "dataChange") | values("remove", "dataChange")) - {False})
        files = values("add", "path"), values("remove", "path")
        described = about.get("operation", ""), about.get("userMetadata", "")
        batches = {each["txn"]["appId"]: each["txn"].get("version", -1) for each in actions if "txn" in each}
        return cls(*files, frozenset(batches), changes_rows, None if rows is None else int(rows), *described, batches)


def commits_since(session: SparkSession, table: Any, application: str) -> list[Commit]:
    """The Delta commits from the last one with this `txnAppId` onwards, oldest first.

    If that is too far back, only the newest.
    """
    log = table.deltaLog()
    folder, newest = Folder(session, log.logPath().toString()), int(log.startTransaction().readVersion())
    commits = []
    for version in range(newest, max(-1, newest - _COMMITS_MAX), -1):
        if (lines := folder.read(f"{version:020}.json")) is None:
            break
        commits.append(Commit.parse(lines))
        if application in commits[-1].applications:
            break
    return commits[::-1]


def are_rows_unchanged(commits: list[Commit], application: str) -> bool:
    """Whether a Delta log shows that no row of the last commit by `application` (a `txnAppId`) was changed or deleted.

    The rows are followed through compactions. A change that uses deletion vectors also removes the file in the log.
    """
    if not commits or application not in commits[0].applications:
        return False
    files = commits[0].added
    for commit in commits[1:]:
        if commit.removed & files:
            if commit.changes_rows:
                return False
            files = (files - commit.removed) | commit.added
    return True
