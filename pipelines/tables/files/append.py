"""Appends files once, so that a plain listing of the folder never shows a partial or duplicate file.

Below `<folder>/_rollforward/<identity>-<write>/`, in version 3 of this layout:

    1 create the empty file `<batch>.<attempt>.open`, and delete those of other attempts, which can then not commit
    2 let Spark write to the folder `<batch>.<attempt>`
    3 write `<batch>.<attempt>.manifest`: JSON with the fingerprint, and each file's size and modification time
    4 commit: rename the empty file to `<batch>.<attempt>.committed`
    5 record the files (`appended.py`), move them to their places one by one, and delete what earlier batches and attempts left

A replay that skips the append repeats step 5. On S3 a move is a copy and a delete, and either is atomic.

Storing and hashing the rows costs almost as much as writing them. So if the files give back exactly their rows, the
manifest has their schema instead, and only a replay computes the fingerprint. Version 2 always has the fingerprint,
and version 1 has no manifest.
"""

import json
import re
from contextlib import closing
from dataclasses import replace
from functools import cached_property
from typing import Any

from pyspark.sql import functions as F
from pyspark.sql.types import StringType, StructType

from pipelines.spark.hadoop import OWN_FOLDER, Folder, glob_escaped
from pipelines.tables.arrow.support import why_spark_writes
from pipelines.tables.batch import SinkFailed
from pipelines.tables.files.appended import AppendedFiles
from pipelines.tables.ledger import holds_batch
from pipelines.tables.write_terms import EXACTLY_ONCE, Guarantee
from pipelines.tables.writer import Writer
from pipelines.tables.writes.base import Committed, FrameTarget, append_fingerprint
from pipelines.tables.writes.rows import MaterializedRows
from pipelines.tables.writes.stamps import with_stamp_inputs
from statestore.failpoints import reach

_COMMITTED = re.compile(r"(\d+)\.(\w+)\.committed")
_SUCCESS = "_SUCCESS"
# File systems on which a move keeps the modification time.
_RENAMING = ("file:", "hdfs:")


class FilesTarget(FrameTarget):
    """An exactly-once append of files to a folder."""

    guarantee = Guarantee(
        EXACTLY_ONCE, "files are written to a hidden folder, and moved into place after a commit marker"
    )

    @cached_property
    def _folder(self) -> Folder:
        return Folder(self.write.frame.sparkSession, self.write.option("path"), self.write.options)

    def committed(self, write_id: str) -> Committed | None:
        token = self._committed_token(self._folder.names(self._work(write_id)))
        if token is None:
            return None
        manifest = json.loads(self._folder.read(f"{self._staged(write_id, token)}.manifest") or "{}")
        found = Committed(write_id, manifest.get("rows"), token, manifest.get("files"))
        return replace(found, fingerprint=self._read_fingerprint(found, manifest)) if "schema" in manifest else found

    def _read_fingerprint(self, committed: Committed, manifest: dict[str, Any]) -> str:
        """The fingerprint of an append, from its files. It is empty, and so matches no other, if they have changed."""
        if not self.is_unchanged(committed):
            return ""
        session = self.write.frame.sparkSession
        schema = StructType.fromJson(manifest["schema"]).toNullable()
        moved = set(filter(self._folder.exists, committed.evidence))
        staged = self._folder.url(self._staged(committed.write_id, committed.token))
        stored = session.range(0).select(*(F.lit(None).cast(each.dataType).alias(each.name) for each in schema))
        for base, names in ((self._folder.url(), moved), (staged, committed.evidence.keys() - moved)):
            if names:
                reader = session.read.schema(schema).option("basePath", base)
                stored = stored.unionByName(reader.parquet(*(glob_escaped(f"{base}/{name}") for name in names)))
        with closing(MaterializedRows(stored)) as rows:
            return append_fingerprint(manifest["form"], rows)

    def _keeps_rows_exactly(self) -> bool:
        """Whether a replay could compute the fingerprint from the written files."""
        write, frame = self.write, self.write.frame
        if (
            write.format != "parquet"
            or not self.looks_for_rows
            or any(call != "partitionBy" for call, _ in write.layout)
        ):
            return False
        partition_by = tuple(names.apply(at) for _, (names,) in write.layout for at in range(names.size()))
        options = {name.lower(): value for name, value in write.options.items()}
        # These are the types and settings whose files are known.
        if why_spark_writes(frame.sparkSession, frame.schema, Writer("parquet", options, partition_by=partition_by)):
            return False
        # A folder's name does not tell an empty string from null.
        has_text_folders = any(frame.schema[name].dataType == StringType() for name in partition_by)
        return not has_text_folders and not with_stamp_inputs(frame, self.call.stamps)[1]

    def is_unchanged(self, committed: Committed) -> bool:
        if committed.evidence is None:
            self.finish(committed)
            return self._are_rows_in_folder()
        folder, staged = self._folder, self._staged(committed.write_id, committed.token)
        compared = 2 if folder.url().startswith(_RENAMING) else 1
        for name, written in committed.evidence.items():
            found = folder.size_and_time(name) or folder.size_and_time(f"{staged}/{name}")
            if found is None or list(found[:compared]) != written[:compared]:
                return False
        return True

    def distinguishes_attempts(self) -> bool:
        return True

    def append(self, write_id: str, token: str) -> bool:
        folder, work, staged = self._folder, self._work(write_id), self._staged(write_id, token)
        about: dict[str, Any]
        if self._rows is None and self._keeps_rows_exactly():
            frame = self.write.frame
            about = {"schema": frame.schema.jsonValue(), "form": self.write.form}
        else:
            frame = self.rows.frame
            about = {"rows": self.fingerprint}
        folder.write(f"{staged}.open")
        for name in folder.names(work):
            if name.endswith(".open") and f"{work}/{name}" != f"{staged}.open":
                folder.delete(f"{work}/{name}")
        if self._committed_token(folder.names(work)) is not None:
            raise SinkFailed("another process wrote to the target at the same time", folder=folder.url(work))
        self.write.writer(frame, without=("path",)).save(folder.url(staged))
        files = {name: folder.size_and_time(f"{staged}/{name}") for name in folder.files(staged) if name != _SUCCESS}
        folder.write(f"{staged}.manifest", json.dumps({"version": 3, **about, "files": files}).encode())
        reach("write.before-commit")
        folder.move(f"{staged}.open", f"{staged}.committed")
        self.finish(Committed(write_id, None, token))
        return True

    def finish(self, committed: Committed) -> None:
        folder, work = self._folder, self._work(committed.write_id)
        staged = self._staged(committed.write_id, committed.token)
        names = sorted(folder.files(staged), key=lambda name: name == _SUCCESS)
        if data := [name for name in names if name != _SUCCESS]:
            AppendedFiles(folder, self.call.owner).record(staged, data)
        # Names hold the id of Spark's job, so one that exists is a copy of the same file.
        for name in names:
            if not folder.exists(name):
                folder.move(f"{staged}/{name}", name)
                reach("write.in-publish")
        for name in folder.names(work):
            batch, is_record = name.partition(".")[0], f"{work}/{name}" in (f"{staged}.committed", f"{staged}.manifest")
            if not is_record and batch.isdecimal() and int(batch) <= self.call.batch_id:
                folder.delete(f"{work}/{name}")
        self.write.frame.sparkSession.catalog.refreshByPath(self.write.option("path"))

    def _work(self, write_id: str) -> str:
        return f"{OWN_FOLDER}/{self.call.identity}-{write_id}"

    def _staged(self, write_id: str, token: str) -> str:
        return f"{self._work(write_id)}/{self.call.batch_id}.{token}"

    def _committed_token(self, names: list[str]) -> str | None:
        committed = [(int(found[1]), found[2]) for name in names if (found := _COMMITTED.fullmatch(name))]
        batch_id, token = max(committed, default=(-1, ""))
        return token if holds_batch(self.call.batch_id, last=batch_id) else None

    def _are_rows_in_folder(self) -> bool:
        frame = self.rows.frame
        options = {name: value for name, value in self.write.options.items() if name.lower() != "path"}
        reader = frame.sparkSession.read.format(self.write.format).options(**options).schema(frame.schema)
        return self.rows.are_in(reader.load(self._folder.url()).to(frame.schema.toNullable()))
