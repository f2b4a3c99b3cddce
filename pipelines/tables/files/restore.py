"""Restores the folder of Spark's file sink.

The sink's log lists its files in the order in which they were written, also once it is compacted. So a mark has only
their number and a digest of their names. A restore undoes the later changes in that list, takes that many files from its
beginning, and proceeds only if they have that digest. It is one exchange of `exchange.py`, which keeps the last batch id.
"""

import hashlib
import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from posixpath import basename
from typing import Any

from pyspark.sql import SparkSession

from pipelines.checkpoint.files import last_planned
from pipelines.config.masking import without_secrets
from pipelines.spark.hadoop import Folder, in_parallel
from pipelines.tables.base import Checked, Mark, MarkFields, not_restorable
from pipelines.tables.files.entries import Entries
from pipelines.tables.files.exchange import LOG, STAGED, SinkLog
from pipelines.tables.files.log import FileLog
from pipelines.tables.files.removed import REMOVED, Change, RemovedFiles, change_folder, kept_name
from statestore.errors import Unavailable
from statestore.failpoints import reach


@dataclass(frozen=True)
class _Difference:
    """The URLs of the files to remove; and the names of those that return, by where they are kept."""

    surplus: list[str]
    returning: dict[str, str]


class FileRestore:
    """The `Restorable` for the file sink in `folder`."""

    def __init__(self, session: SparkSession, folder: Folder) -> None:
        self._session = session
        self._folder = folder
        self._log = SinkLog(session, folder)
        self._removed = RemovedFiles(folder)

    def mark(self, identity: str, batch: int | None) -> MarkFields:
        change_id = self._removed.last_id()
        was_exchanging = self._log.is_exchanging()
        last = self._log.last() if batch is None else min(batch, self._log.last())
        files, digest = _digest(self._log.base_names(last))
        change = self._removed.change(change_id)
        is_overtaken = change is not None and last < change.after <= self._log.last()
        if was_exchanging or is_overtaken or self._log.is_exchanging() or change_id != self._removed.last_id():
            raise Unavailable("a backfill is changing the sink's files")
        log_id, claim = self._newest_claim()
        # The engine's own number of the last batch that the log holds.
        own = claim["batch"] - (log_id > last) if claim.get("identity") == identity else None
        return {"files": files, "digest": digest, "last": last, "change": change_id, "batch": own}

    def collect(self, retention_s: float) -> None:
        self._removed.collect(retention_s)

    def check(self, mark: Mark, owner: str, checkpoint: str | None) -> Checked:
        self._difference(mark, checkpoint)
        return Checked(
            f"rows written after the point are removed; their files move to {without_secrets(self._folder.url(REMOVED))}, "
            "where Spark can read them until snapshot_retention_s has passed"
        )

    def warnings(self) -> list[str]:
        return []

    def written_folders(self) -> list[Folder]:
        return [self._folder, self._folder.below(LOG)]

    def has_changed(self, mark: Mark, checkpoint: str | None) -> bool:
        found = self._difference(mark, checkpoint)
        return bool(found.surplus or found.returning)

    def restore(self, mark: Mark, owner: str, checkpoint: str | None, rewind_id: str) -> str:
        self._log.finish()
        found = self._difference(mark, checkpoint)
        if found.surplus or found.returning:
            work = f"{STAGED}/{uuid.uuid4().hex}"
            # Copies, because an exchange that does not commit deletes its new files.
            staged = {kept: f"{work}/files/{name}" for kept, name in found.returning.items()}
            in_parallel(lambda kept: self._folder.copy(kept, staged[kept]), staged)
            reach("sink.before-restore")
            new = {staged[kept]: name for kept, name in found.returning.items()}
            self._log.exchange(work, found.surplus, new, lambda: None, keeps_ids=True, keeps_old=True, rewind=rewind_id)
            reach("sink.restored")
        for change_id, change in self._removed.since(mark["change"]).items():
            if change.rewind == rewind_id and change.removed:
                return f"the removed rows are in {without_secrets(self._folder.url(change_folder(change_id)))}"
        return "no rows had to be removed"

    def _difference(self, mark: Mark, checkpoint: str | None) -> _Difference:
        last = self._log.last()
        with self._log.listed() as listed:
            changes = self._removed.since(mark["change"])
            surplus, absent = self._compare(listed, mark, list(changes.values()))
        if surplus:
            self._require_only_writer(mark, last, changes, checkpoint)
        kept = {name: kept_name(change_id, name) for change_id, each in changes.items() for name in each.removed}
        returning = {kept[name]: name for name in absent}
        # An unfinished exchange has not moved all its files yet.
        if not all(in_parallel(lambda at: self._folder.exists(returning[at]) or self._folder.exists(at), returning)):
            raise not_restorable(self._folder.url(), "files that a backfill has replaced since then were deleted")
        return _Difference(surplus, returning)

    def _compare(self, listed: Entries, mark: Mark, changes: Sequence[Change]) -> tuple[list[str], list[str]]:
        """The URLs of the listed files that the mark lacks, and the names of the mark's files that are not listed."""
        exchanged = {name for change in changes for name in (*change.added, *change.removed)}
        wanted = self._exchanged_at(mark, listed, changes, exchanged)
        # Files that no change has touched keep their order, so the mark has the first ones.
        others, surplus = mark["files"] - len(wanted), []
        for each in listed:
            if (name := self._log.name_of(each)) in wanted:
                wanted.remove(name)
            elif name not in exchanged and others:
                others -= 1
            else:
                surplus.append(each.url)
        return surplus, sorted(wanted)

    def _exchanged_at(
        self, mark: Mark, listed: Entries, changes: Sequence[Change], exchanged: Collection[str]
    ) -> set[str]:
        """The mark's files that are among the `exchanged`. Raises `InvalidInput` if the log does not show its files."""
        names: Iterable[str] = map(self._log.name_of, listed)
        for change in reversed(changes):
            names = change.undone(names)
        found: set[str] = set()

        def base_names() -> Iterator[bytes]:
            for name in islice(names, mark["files"]):
                if name in exchanged:
                    found.add(name)
                yield basename(name).encode()

        if _digest(base_names()) != (mark["files"], mark["digest"]):
            raise not_restorable(
                self._folder.url(),
                "its log no longer lists the files of that point: it was replaced, the sink's option `retention` has "
                "shortened it, or the files that a backfill replaced have been collected",
            )
        return found

    def _newest_claim(self) -> tuple[int, dict[str, Any]]:
        # Opening the log would create its folder, and Spark creates no table in a folder that has content.
        if not self._folder.exists(LOG):
            return -1, {}
        return FileLog(self._session, self._folder.url(), self._folder.options).newest_claim()

    def _require_only_writer(
        self, mark: Mark, last: int, changes: Mapping[int, Change], checkpoint: str | None
    ) -> None:
        """Raise `InvalidInput` if the log, which ends at `last`, has more batches than the query can have added."""
        log_id, claim = self._newest_claim()
        has_claimed = log_id > mark["last"]
        if has_claimed and claim["identity"] != mark["identity"]:
            raise not_restorable(self._folder.url(), "another query has written to it since then", other=claim["owner"])
        if checkpoint is not None:
            own = last_planned(self._session, checkpoint)
            if own < 0:
                # The checkpoint is lost, and nothing else counts the query's batches.
                return
        elif has_claimed and mark["batch"] is not None:
            own = min(log_id, mark["last"] + claim["batch"] - mark["batch"])
        else:
            own = max(log_id, mark["last"])
        exchanged = sum(change.ids for change in changes.values()) + self._log.borrowed_ids()
        # A running backfill may have returned its ids meanwhile.
        if min(last, self._log.last()) > own + exchanged:
            raise not_restorable(self._folder.url(), "another job has written to it since then")


def _digest(names: Iterable[bytes]) -> tuple[int, str]:
    """The number of these names, and a hash of them."""
    count, digest = 0, hashlib.sha256()
    for name in names:
        count += 1
        digest.update(name + b"\n")
    return count, digest.hexdigest()[:32]
