"""Records which files a `foreachBatch` function appends to a folder, so that a rewind can set them aside.

Below `<folder>/_rollforward/appended/<pipeline>/<query>/`:

    <hour>/<time>.<id>    JSON with "version": 1, the `files` of one append, and the folder in which they are `staged`
    collected.<time>      empty; the time is that of the newest record that has been deleted

Times are in milliseconds, and hours count from 1970. A record is written after the append's commit and before its first
file shows. A point's time is between two calls, so the later records are exactly those of the later batches.
"""

import json
import uuid
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from pipelines.config.masking import without_secrets
from pipelines.spark.hadoop import OWN_FOLDER, Folder, in_parallel
from pipelines.tables.base import LATER_POINT, SIBLINGS, Checked, Mark, MarkFields, not_restorable
from pipelines.tables.files.removed import REMOVED, Change, RemovedFiles, change_folder, kept_name, record_name
from statestore.failpoints import reach
from statestore.runtime.clock import now_ms

APPENDED = f"{OWN_FOLDER}/appended"
# The `log` of such a folder's mark.
APPENDS = "appends"
_HOUR_MS = 3_600_000


class _Record(NamedTuple):
    name: str
    staged: str
    files: Sequence[str]


class AppendedFiles:
    """The `Restorable` for what the function of `owner`, "pipeline/query", has appended to the folder."""

    def __init__(self, folder: Folder, owner: str) -> None:
        self._folder, self._owner = folder, owner
        self._records = f"{APPENDED}/{owner}"
        self._removed = RemovedFiles(folder)

    def record(self, staged: str, files: Sequence[str]) -> None:
        """Note that these files are about to move from the folder `staged` to their places."""
        at_ms = now_ms()
        content = json.dumps({"version": 1, "staged": staged, "files": files}).encode()
        self._put(f"{self._records}/{at_ms // _HOUR_MS}/{at_ms}.{uuid.uuid4().hex[:8]}", content)
        reach("write.recorded")

    def _put(self, name: str, content: bytes) -> None:
        self._folder.write(f"{name}.tmp", content)
        self._folder.move(f"{name}.tmp", name)

    def mark(self, identity: str, batch: int | None) -> MarkFields:
        """The time of the function's marks is all that a restore needs."""
        return {"owner": self._owner}

    def collect(self, retention_s: float) -> None:
        self._removed.collect(retention_s)
        for hour in self._hours():
            if (hour + 1) * _HOUR_MS < now_ms() - retention_s * 1000:
                if times := [at_ms for at_ms, _ in self._names_in(hour)]:
                    self._folder.write(f"{self._records}/collected.{max(times)}")
                self._folder.delete(f"{self._records}/{hour}")
        for at_ms in self._collected()[:-1]:
            self._folder.delete(f"{self._records}/collected.{at_ms}")

    def check(self, mark: Mark, owner: str, checkpoint: str | None) -> Checked:
        if any(at_ms > mark["at_ms"] for at_ms in self._collected()):
            raise not_restorable(self._folder.url(), "the records of that time are older than snapshot_retention_s")
        self._require_replayed(mark)
        self._require_whole(self._since(mark), None)
        return Checked(
            "the files that the foreachBatch function has appended after the point "
            f"move to {without_secrets(self._folder.url(REMOVED))}, "
            "where Spark can read them until snapshot_retention_s has passed"
        )

    def warnings(self) -> list[str]:
        return []

    def written_folders(self) -> list[Folder]:
        return [self._folder]

    def has_changed(self, mark: Mark, checkpoint: str | None) -> bool:
        return next(self._names_since(mark), None) is not None

    def restore(self, mark: Mark, owner: str, checkpoint: str | None, rewind_id: str) -> str:
        records = self._since(mark)
        change_id = next((each for each, change in self._removed.since(0).items() if change.rewind == rewind_id), None)
        if records:
            self._require_whole(records, change_id)
            if change_id is None:
                change_id = self._removed.next_id()
                self._put(record_name(change_id), Change(-1, 0, rewind=rewind_id).encoded())
            reach("sink.before-restore")
            for name in dict.fromkeys(name for each in records for name in each.files):
                self._removed.keep(change_id, name)
            reach("sink.restored")
            for each in records:
                self._folder.delete(each.name)
        if change_id is None:
            return "no rows had to be removed"
        return f"the removed rows are in {without_secrets(self._folder.url(change_folder(change_id)))}"

    def _require_replayed(self, mark: Mark) -> None:
        pipeline = self._owner.partition("/")[0]
        for query in self._folder.names(f"{APPENDED}/{pipeline}"):
            other = AppendedFiles(self._folder, f"{pipeline}/{query}")
            if query not in mark.get(SIBLINGS, (query,)) and other.has_changed(mark, None):
                reason = "a query that the replaying code lacks has appended files since then, which would stay"
                hint = f"keep that query in the code that replays, or {LATER_POINT}"
                raise not_restorable(self._folder.url(), reason, hint, query=query)

    def _require_whole(self, records: Sequence[_Record], change_id: int | None) -> None:
        """A file that is gone may have been compacted into another, in which its rows would stay."""

        def is_there(file: tuple[str, str]) -> bool:
            staged, name = file
            # In the order in which it moves.
            places = [f"{staged}/{name}", name, *([] if change_id is None else [kept_name(change_id, name)])]
            return any(map(self._folder.exists, places))

        files = [(each.staged, name) for each in records for name in each.files]
        for (_, name), exists in zip(files, in_parallel(is_there, files), strict=True):
            if not exists:
                reason = "a file that the foreachBatch function has appended since then was deleted or rewritten"
                raise not_restorable(self._folder.url(), reason, file=name)

    def _since(self, mark: Mark) -> list[_Record]:
        def read(name: str) -> _Record:
            stored = json.loads(self._folder.read(name) or b"")
            return _Record(name, stored["staged"], stored["files"])

        return in_parallel(read, self._names_since(mark))

    def _names_since(self, mark: Mark) -> Iterator[str]:
        hours = (hour for hour in self._hours() if hour >= mark["at_ms"] // _HOUR_MS)
        return (name for hour in hours for at_ms, name in self._names_in(hour) if at_ms > mark["at_ms"])

    def _hours(self) -> list[int]:
        return sorted(int(name) for name in self._folder.names(self._records) if name.isdecimal())

    def _names_in(self, hour: int) -> list[tuple[int, str]]:
        names = (name for name in self._folder.many_names(f"{self._records}/{hour}") if not name.endswith(".tmp"))
        return sorted((int(name.partition(".")[0]), f"{self._records}/{hour}/{name}") for name in names)

    def _collected(self) -> list[int]:
        names = self._folder.names(self._records)
        return sorted(int(name.removeprefix("collected.")) for name in names if name.startswith("collected."))
