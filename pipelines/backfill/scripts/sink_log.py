"""Exchanges files in the log of Spark's file sink, `_spark_metadata`, in one step.

Readers take the newest compacted batch of that log and all later ones. No entry can remove a file. So:

    1 note the files that come and go in `_rollforward/backfill/exchange.json`
    2 add empty batches up to the next compacted one
    3 commit: add that batch, with all files but the old ones
    4 delete the data files of step 1 that the log does not list, and the note

A query on our engine continues after the log's last id. One that Spark runs would skip the added ids, so before the note
is deleted the batches that were there before get the same list (`rewritten`), and the added ones are deleted, newest first.
Hadoop replaces a file by deleting it first, so a crash can lose a batch there. The compacted one of step 3 still lists its files.
`finish` does all that follows the commit, and runs again before the query starts. Everything is added by a rename from a
staging folder, which `finish` deletes first. So a driver that was replaced cannot commit.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from posixpath import dirname
from urllib.parse import unquote, urlparse

import structlog
from pyspark.sql import SparkSession

from pipelines.delivery.file_log import open_log
from pipelines.delivery.hadoop import OWN_FOLDER, Folder
from statestore.errors import Fenced, InvalidInput
from statestore.failpoints import reach

log = structlog.get_logger()
LOG, WORK = "_spark_metadata", f"{OWN_FOLDER}/backfill"
STAGED, _NOTE = f"{WORK}/staged", f"{WORK}/exchange.json"
_EMPTY = b"v1"
# For the readers that listed the log before the commit, and are reading its batches.
_GRACE_S = 1.0
_RETRY_S = 5.0


class SinkLog:
    """The log of the file sink in `folder`. Files are named by their URLs, as the log has them."""

    def __init__(self, session: SparkSession, folder: Folder) -> None:
        self._session, self._folder = session, folder

    def _batches(self) -> tuple[list[str], list[str]]:
        """The names of the batches that readers take now, and of the next ones up to a compacted one."""
        interval, last = open_log(self._session, self._folder).compactInterval(), self.last()
        first, end = max(0, (last + 1) // interval * interval - 1), ((last + 1) // interval + 1) * interval
        names = [f"{each}.compact" if (each + 1) % interval == 0 else str(each) for each in range(first, end)]
        return names[: last + 1 - first], names[last + 1 - first :]

    def last(self) -> int:
        """The log's last batch id; -1 if it has none."""
        found = open_log(self._session, self._folder).getLatestBatchId() if self._folder.exists(LOG) else None
        return int(found.get()) if found is not None and found.isDefined() else -1

    def _entries(self, batches: Iterable[str]) -> dict[str, bytes]:
        """The lines of these batches, by the path of their file."""
        found: dict[str, bytes] = {}
        for name in batches:
            if (content := self._folder.read(f"{LOG}/{name}")) is None:
                raise InvalidInput(f"the sink's {LOG} lacks a batch", batch=name)
            found |= {path_of(json.loads(line)["path"]): line for line in content.splitlines()[1:]}
        return found

    def exchange(
        self, work: str, old: Collection[str], new: Mapping[str, str], fence: Callable[[], None], *, keeps_ids: bool
    ) -> None:
        """Unlist the files with the URLs `old`, and list the `new` ones, which are moved from their key to their value.

        They and the folder `work` are below `STAGED`. With `keeps_ids` the log ends with the same batch afterwards.
        """
        folder, (valid, added) = self._folder, self._batches()
        listed = self._entries(valid)
        for url in old:
            del listed[path_of(url)]
        lines = [_EMPTY, *listed.values(), *(self._entry(staged, name) for staged, name in new.items())]
        for name in added:
            folder.write(f"{work}/{name}", b"\n".join(lines) if name == added[-1] else _EMPTY)
        files = [*old, *map(self._url, new.values())]
        note = {"version": 1, "files": files, "valid": valid, "added": added if keeps_ids else []}
        fence()
        try:
            self._write(_NOTE, json.dumps(note).encode())
            fence()
            for staged, name in (*((f"{work}/{each}", f"{LOG}/{each}") for each in added[:-1]), *new.items()):
                folder.move(staged, name)
            fence()
            reach("reload.before-commit")
            folder.move(f"{work}/{added[-1]}", f"{LOG}/{added[-1]}")
            reach("reload.committed")
            time.sleep(_GRACE_S)
        except Exception:
            self._finish_surely(fence, keeps_ids=keeps_ids)
            raise
        self._finish_surely(fence, keeps_ids=keeps_ids)

    def _entry(self, staged: str, name: str) -> bytes:
        size, modified_ms = self._folder.size_and_time(staged) or (0, 0)
        status = {"path": self._url(name), "size": size, "isDir": False, "modificationTime": modified_ms}
        return json.dumps({**status, "blockReplication": 1, "blockSize": 2**25, "action": "add"}).encode()

    def _finish_surely(self, fence: Callable[[], None], *, keeps_ids: bool) -> None:
        """Finish, however long an outage lasts. With `keeps_ids` any failure counts as one: the query would skip batches."""
        while True:
            try:
                return self.finish(fence)
            except Exception as error:
                is_damaged = isinstance(error, InvalidInput)
                if isinstance(error, Fenced) or (is_damaged and not keeps_ids):
                    raise
                reason = str(error) if is_damaged else type(error).__name__
                log.warning("could not finish a backfill's exchange of files; retrying", error=reason)
                time.sleep(_RETRY_S)

    def finish(self, fence: Callable[[], None] = lambda: None) -> None:
        """Complete an exchange that has committed, or undo one that has not. The query must not be writing."""
        folder = self._folder
        fence()
        if not folder.exists(WORK):
            return
        folder.delete(STAGED)
        if (content := folder.read(_NOTE)) is None:
            return
        note = json.loads(content)
        # Without a log, which someone may have deleted, nothing says which files are surplus.
        if valid := self._batches()[0]:
            for path in set(map(path_of, note["files"])) - self._entries(valid).keys():
                folder.delete(path.removeprefix(path_of(self._url("")) + "/"))
        added = [f"{LOG}/{name}" for name in note["added"]]
        if added and self._is_untouched(added):
            if folder.exists(added[-1]):
                batches = {
                    name: self._entries([name]) if folder.exists(f"{LOG}/{name}") else None for name in note["valid"]
                }
                for name, lines in rewritten(batches, self._entries(note["added"][-1:])):
                    fence()
                    # Otherwise a crash could leave the new content with the old checksum file.
                    folder.delete(f"{LOG}/{name}")
                    reach("reload.in-overwrite")
                    self._write(f"{LOG}/{name}", b"\n".join([_EMPTY, *lines]))
                    reach("reload.in-restore")
            for name in reversed(added):
                fence()
                folder.delete(name)
                reach("reload.in-trim")
        folder.delete(_NOTE)

    def _is_untouched(self, added: list[str]) -> bool:
        """Whether no query has written a batch since the exchange began, as a job outside Rollforward may have."""
        last = int(added[-1].rpartition("/")[2].removesuffix(".compact"))
        return self.last() <= last and all(self._folder.read(name) in (None, _EMPTY) for name in added[:-1])

    def _url(self, name: str) -> str:
        return self._folder.encoded(self._folder.url(name))

    def _write(self, name: str, content: bytes) -> None:
        """Create a file so that it appears complete or not at all."""
        stream = open_log(self._session, self._folder).fileManager().createAtomic(self._folder.path(name), True)
        try:
            stream.write(content)
        except BaseException:
            stream.cancel()
            raise
        stream.close()


def rewritten(
    batches: Mapping[str, Mapping[str, bytes] | None], listed: Mapping[str, bytes]
) -> Iterator[tuple[str, list[bytes]]]:
    """The batches to overwrite, in that order and with these lines, so that `batches` list exactly the files `listed`.

    A slow reader takes the batches oldest first, and so may see older ones unchanged and newer ones overwritten. A new file
    therefore goes to the first batch with an old file of its folder, or else to the last one. Such a reader then has either
    all new files of a partition, or an old file, which is deleted by then and fails the read. A batch that a crash has
    lost is None. It takes the place of the last one, so that no file moves to a later batch.
    """
    names = list(batches)
    held = {name: batch or {} for name, batch in batches.items()}
    last = next((name for name in names if batches[name] is None), names[-1])
    first = {dirname(path): name for name in reversed(names) for path in held[name] if path not in listed}
    missing = sorted(set(listed).difference(*held.values()))
    for name in reversed(names):
        paths = [path for path in held[name] if path in listed]
        paths += (path for path in missing if first.get(dirname(path), last) == name)
        if batches[name] is None or paths != list(held[name]):
            yield name, [listed[path] for path in paths]


def path_of(url: str) -> str:
    """The path in a file's URL, which is the same however the URL is spelled."""
    return unquote(urlparse(url).path)
