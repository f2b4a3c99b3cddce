"""One commit of a Delta table's log, as plain data."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pipelines.tables.owner import REWIND_NOTE, is_stamp, stamp_in

CLUSTERING_DOMAIN = "delta.clustering"
# The tag of a rewind's commit that has left the rows of other writers. It has the undone versions, as a JSON list.
UNDONE_TAG = "rollforward.undone"
_INLINE = "i"


class Vector(NamedTuple):
    """The file of a deletion vector, as the log names it."""

    storage_type: str
    place: str


# A data file is named by its path.
File = str | Vector


class FileId(NamedTuple):
    """A data file with the rows that it gives its table. `vector` names its deletion vector, if it has one."""

    path: str
    vector: str = ""

    @classmethod
    def of(cls, action: Mapping[str, Any]) -> FileId:
        """From an `add` or a `remove`."""
        vector = action.get("deletionVector") or {}
        parts = (vector.get(name) for name in ("storageType", "pathOrInlineDv", "offset"))
        return cls(action["path"], "\n".join(str(each) for each in parts if each is not None))


class StreamedFiles(NamedTuple):
    """A commit's files as a stream sees them. `added` and `removed` change rows; `unlisted` also has compacted ones.

    They include deletion vectors: the change feed finds deleted rows by comparing a file's new one with its old one.
    """

    added: frozenset[File] = frozenset()
    removed: frozenset[File] = frozenset()
    unlisted: frozenset[File] = frozenset()
    changes: frozenset[File] = frozenset()

    @classmethod
    def of(cls, actions: list[dict[str, Any]]) -> StreamedFiles:
        """From the actions of a commit."""
        added, removed, changes = (
            [each[name] for each in actions if name in each] for name in ("add", "remove", "cdc")
        )
        new, gone = (_files_of(file for file in files if file.get("dataChange")) for files in (added, removed))
        return cls(new, gone, _files_of(removed), _files_of(changes))


def _files_of(actions: Iterable[Mapping[str, Any]]) -> frozenset[File]:
    found: set[File] = set()
    for action in actions:
        found.add(action["path"])
        if (vector := action.get("deletionVector")) and vector["storageType"] != _INLINE:
            found.add(Vector(vector["storageType"], vector["pathOrInlineDv"]))
    return frozenset(found)


@dataclass(frozen=True)
class Commit:
    """One commit of a Delta log: the data files that it added and removed, and its `txnAppId`s.

    changes_rows: False if it only rearranges them, as OPTIMIZE does.
    rows: how many it wrote, if the log says.
    operation: such as WRITE or DELETE. `note` is its `userMetadata`.
    batches: the `txnVersion` of each application.
    restored: for the commit of a rewind, the version whose rows it has brought back.
    parameters: those of its operation. `engine` names the software that has written it.
    has_partitions: the files that it added are in partitions.
    metadata, clustering: its `metaData` action and its JSON of the clustering columns, if it has any.
    time_ms: its in-commit timestamp, if the table has those. `written_ms` is by the clock of its writer.
    has_read: its writer says that it has read the table.
    undone: for a rewind that has left the rows of other writers, the versions that it has undone.
    added_vectors, removed_vectors: by path, the deletion vectors of those files.
    """

    added: frozenset[str]
    removed: frozenset[str]
    applications: frozenset[str]
    changes_rows: bool
    rows: int | None
    operation: str = ""
    note: str = ""
    batches: Mapping[str, int] = field(default_factory=dict, hash=False)
    restored: int | None = None
    parameters: Mapping[str, Any] = field(default_factory=dict, hash=False)
    engine: str = ""
    has_partitions: bool = False
    metadata: Mapping[str, Any] | None = field(default=None, hash=False)
    clustering: str | None = None
    time_ms: int | None = None
    streamed: StreamedFiles = field(default_factory=StreamedFiles)
    written_ms: int | None = None
    has_read: bool = False
    undone: tuple[int, ...] | None = None
    added_vectors: Mapping[str, str] = field(default_factory=dict, hash=False)
    removed_vectors: Mapping[str, str] = field(default_factory=dict, hash=False)

    @property
    def stamp(self) -> str:
        """The query or the pipeline that its note names, as in `stamps_of`; empty if it has no stamp."""
        return stamp_in(self.note)

    @property
    def added_ids(self) -> set[FileId]:
        """The files that it has added."""
        return {FileId(path, self.added_vectors.get(path, "")) for path in self.added}

    @property
    def removed_ids(self) -> set[FileId]:
        """The files that it has removed."""
        return {FileId(path, self.removed_vectors.get(path, "")) for path in self.removed}

    @property
    def changes_definition(self) -> bool:
        """Whether it may change the table's columns, partitions, properties or clustering."""
        return self.metadata is not None or self.clustering is not None

    @property
    def is_query_definition(self) -> bool:
        """Whether a query or a rewind has changed the definition with it, so that a rewind may undo it without any rows."""
        return self.changes_definition and (bool(self.applications) or is_stamp(self.note) or self.restored is not None)

    @classmethod
    def parse(cls, lines: bytes) -> Commit:
        """Parse one JSON commit file of the Delta log."""
        actions = [json.loads(line) for line in lines.splitlines() if line.strip()]

        def values(action: str, name: str) -> frozenset[Any]:
            return frozenset(each[action].get(name) for each in actions if action in each)

        def vectors(action: str) -> dict[str, str]:
            return dict(FileId.of(each[action]) for each in actions if each.get(action, {}).get("deletionVector"))

        about: dict[str, Any] = next((each["commitInfo"] for each in actions if "commitInfo" in each), {})
        rows = (about.get("operationMetrics") or {}).get("numOutputRows")
        changes_rows = bool((values("add", "dataChange") | values("remove", "dataChange")) - {False})
        files = values("add", "path"), values("remove", "path")
        described = about.get("operation", ""), about.get("userMetadata") or ""
        batches = {each["txn"]["appId"]: each["txn"].get("version", -1) for each in actions if "txn" in each}
        restored = _restored_version(about.get("userMetadata"), about.get("operationParameters"))
        undone = (about.get("tags") or {}).get(UNDONE_TAG)
        counted = None if rows is None else int(rows)
        domains = (each["domainMetadata"] for each in actions if "domainMetadata" in each)
        clusterings = (each for each in domains if each["domain"] == CLUSTERING_DOMAIN)
        return cls(
            *(*files, frozenset(batches), changes_rows, counted, *described, batches, restored),
            parameters=about.get("operationParameters") or {},
            engine=about.get("engineInfo") or "",
            has_partitions=any(each["add"].get("partitionValues") for each in actions if "add" in each),
            metadata=next((each["metaData"] for each in actions if "metaData" in each), None),
            clustering=next(("" if each.get("removed") else each["configuration"] for each in clusterings), None),
            time_ms=about.get("inCommitTimestamp"),
            streamed=StreamedFiles.of(actions),
            written_ms=about.get("timestamp"),
            has_read=about.get("isBlindAppend") is False,
            undone=None if undone is None else tuple(json.loads(undone)),
            added_vectors=vectors("add"),
            removed_vectors=vectors("remove"),
        )


def _restored_version(note: str | None, parameters: Mapping[str, Any] | None) -> int | None:
    """A commit's `restored`, given two fields of its `commitInfo`."""
    version = (parameters or {}).get("version")
    return int(version) if version is not None and (note or "").startswith(REWIND_NOTE) else None
