"""Keeps Spark's checkpoint of a stateless query up to date, so that Spark can continue the query at any time.

The order is Spark's: `offsets/N`, the sink's commit, `commits/N`. N is the number under which the sink knows the batch,
so after a crash between these steps Spark repeats the batch, and the sink skips it if it has it. The engine itself
resumes from its batch log in Kafka.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from pyspark.sql import SparkSession

from pipelines.delivery.base import Delivery, Sink, secret_values, sink_failed, without_secrets
from pipelines.delivery.file_log import FileLog
from pipelines.delivery.guarantees import is_file_format
from pipelines.delivery.hadoop import Folder
from pipelines.delivery.spark_logs import COMMIT_ENTRY, initial_offsets_entry, offsets_entry
from pipelines.delivery.writer import Writer
from statestore.errors import InvalidInput
from statestore.failpoints import reach
from statestore.log.batch_log import Planned, Range

# The key by which an offsets file names the query that wrote it. Spark's own files lack it.
_WRITTEN_BY = "rollforward.identity"
_PARTITIONS = "spark.sql.shuffle.partitions"
# Spark's default.
_BATCHES_KEPT = 100
# Holds the ids while `metadata` is replaced. Not every file system can rename over an existing file.
_NEW_METADATA = "metadata.new"


def query_ids(checkpoint: Folder) -> list[str]:
    """The ids under which the query of a checkpoint has written to Delta, the current one first."""
    content = checkpoint.read("metadata") or checkpoint.read(_NEW_METADATA)
    metadata: dict[str, Any] = json.loads(content) if content else {}
    return [metadata["id"], *metadata.get("earlierIds", ())] if metadata else []


class CheckpointedSink:
    """Delivers to `sink`, and records each batch in the checkpoint at `location`. The query has one source.

    known: the number of batches that the checkpoint had when the query was deployed.
    newest: gives the plan of the first stage's batch that is being delivered.
    """

    def __init__(
        self,
        session: SparkSession,
        sink: Sink,
        writer: Writer,
        *,
        location: str,
        owner: str,
        known: int,
        newest: Callable[[], Planned | None],
    ) -> None:
        self._sink = sink
        self._folder = Folder(session, location)
        self._file_log = FileLog(session, writer.options["path"]) if is_file_format(writer.format) else None
        self._secrets = secret_values(writer.options)
        self._owner = owner
        self._known = known
        self._newest = newest
        self._is_taken_over = False
        self._conf = {_PARTITIONS: session.conf.get(_PARTITIONS)}

    def open(self) -> None:
        self._sink.open()

    def cancel(self) -> None:
        self._sink.cancel()

    def close(self) -> None:
        self._sink.close()

    def write(self, delivery: Delivery) -> int:
        try:
            return self._write(delivery)
        except InvalidInput:
            raise
        except Exception as error:
            raise sink_failed(error, delivery, self._secrets) from error

    def _write(self, delivery: Delivery) -> int:
        folder = self._folder
        planned = self._newest()
        assert planned is not None
        if not self._is_taken_over:
            self._read_last(delivery.identity)
        number = delivery.batch_id if self._file_log is None else self._file_log.claim(self._owner, delivery)
        # Spark starts an uncommitted batch at the offsets of the one before it.
        follows = number == 0 or folder.exists(f"offsets/{number - 1}")
        if not self._is_taken_over:
            self._take_over(delivery.identity, number, follows=follows)
        offsets = offsets_entry(_kafka_offset(planned.ranges), processing_ms=planned.processing_ms, conf=self._conf)
        if number == 0 and planned.rollback is not None:
            # Without this file, Spark would resolve `startingOffsets` again when it repeats the first batch.
            starts = [replace(r, end=planned.rollback.offset_of(r.slot)) for r in planned.ranges]
            self._put("sources/0/0", initial_offsets_entry(_kafka_offset(starts)))
        if follows:
            self._put(f"offsets/{number}", offsets)
        reach("lake.checkpoint-planned")
        rows = self._sink.write(delivery)
        reach("lake.checkpoint-delivered")
        if not follows:
            self._put(f"offsets/{number}", offsets)
        self._put(f"commits/{number}", COMMIT_ENTRY)
        if not follows:
            self._put(f"offsets/{number - 1}", offsets)
        if number >= _BATCHES_KEPT:
            self._delete(number - _BATCHES_KEPT)
        return rows

    def _numbers(self) -> list[int]:
        return [int(name) for name in self._folder.names("offsets") if name.isdecimal()]

    def _read_last(self, identity: str) -> None:
        """Check that no other job has run, and take the last batch's settings: Spark rejects a change of them."""
        last = max(self._numbers(), default=-1)
        entry = self._folder.read(f"offsets/{last}")
        conf = json.loads(entry.splitlines()[1] or "{}").get("conf", {}) if entry else {}
        self._conf |= {**conf, _WRITTEN_BY: identity}
        if last >= self._known and conf.get(_WRITTEN_BY) != identity:
            raise InvalidInput(
                "another job has advanced the query's checkpoint since the deploy, so the query would repeat its rows",
                location=without_secrets(self._folder.url()),
                hint="stop that job, drop the pipeline and deploy it again; it then continues from the checkpoint",
            )

    def _take_over(self, identity: str, number: int, *, follows: bool) -> None:
        """Give the checkpoint the id under which Delta knows our batches. Spark must repeat none of its own under it."""
        if number == 0:
            # A file sink has a new folder, in which the numbers begin again.
            for each in self._numbers():
                self._delete(each)
        elif follows and not self._folder.exists(f"commits/{number - 1}"):
            self._put(f"commits/{number - 1}", COMMIT_ENTRY)
        ids = query_ids(self._folder)
        if ids[:1] != [identity]:
            self._put(_NEW_METADATA, json.dumps({"id": identity, "earlierIds": ids}))
            reach("lake.metadata-written")
            self._folder.delete("metadata")
            reach("lake.metadata-deleted")
        if not self._folder.exists("metadata"):
            self._folder.move(_NEW_METADATA, "metadata")
        self._is_taken_over = True

    def _put(self, name: str, text: str) -> None:
        """Write a file so that it appears whole."""
        if self._folder.read(name) != text.encode():
            self._folder.write(f"{name}.tmp", text.encode())
            self._folder.delete(name)
            self._folder.move(f"{name}.tmp", name)

    def _delete(self, number: int) -> None:
        self._folder.delete(f"commits/{number}")
        self._folder.delete(f"offsets/{number}")


def _kafka_offset(ranges: Sequence[Range]) -> dict[str, dict[int, int]]:
    """The ends of the ranges, as Spark's Kafka source logs them."""
    ends: dict[str, dict[int, int]] = {}
    for each in ranges:
        ends.setdefault(each.topic, {})[each.partition] = each.end
    return ends
