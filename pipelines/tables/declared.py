"""A table that `--writes` or `--reads` names, in the session of the script. It is a Delta table, or a folder of files."""

from typing import cast

from pyspark.sql import SparkSession

from pipelines.config.masking import without_secrets
from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.spark.hadoop import Folder, hadoop_conf
from pipelines.spark.java import has_class
from pipelines.tables.base import Mark, MarkOwner, TableSpec
from pipelines.tables.catalog import describe_table, holds_files, written_location
from pipelines.tables.delta import source
from pipelines.tables.delta.log import existing_log
from pipelines.tables.delta.restore import DeltaRestore
from pipelines.tables.delta.table import DeltaTable
from pipelines.tables.delta.writers import Writers
from pipelines.tables.files.appended import APPENDED, APPENDS, AppendedFiles
from pipelines.tables.files.exchange import LOG
from pipelines.tables.formats import DECLARED_FORMAT, CommitLog


class DeclaredTable:
    """The table that is `given` by its path, or by its name in the catalog. It need not exist."""

    def __init__(self, session: SparkSession, given: str) -> None:
        self._session = session
        self.given = given
        # That is how a location spells `s3a`, which is Hadoop's own scheme.
        if given.startswith("s3://") and not hadoop_conf(session).get("fs.s3.impl"):
            given = "s3a://" + given.removeprefix("s3://")
        # A name can have a slash only in backticks, as in delta.`/lake/orders`.
        is_path = "/" in given and not given.endswith("`")
        self.ref = SinkRef(SinkKind.PATH if is_path else SinkKind.TABLE, DECLARED_FORMAT, given)
        self._spec = TableSpec(DECLARED_FORMAT, {"path": given}) if is_path else TableSpec(DECLARED_FORMAT, {}, given)

    @property
    def has_delta(self) -> bool:
        """Whether the session can read Delta tables."""
        return has_class(self._session, "io.delta.tables.DeltaTable")

    def why_not_delta(self) -> str:
        """Why it is no Delta table, and cannot become one; empty if it is or can."""
        if not self.has_delta:
            return "the script's Spark session has no Delta"
        if self._spec.table is not None and (about := describe_table(self._session, self._spec.table)):
            provider = about.get("Provider", "").lower()
            return "" if provider == DECLARED_FORMAT else f"its format is {provider or 'not Delta'}"
        if not (path := self._path()):
            return "its catalog does not say where it will be; create it first, or give its path"
        is_other = existing_log(self._session, path=path) is None and holds_files(self._session, self._spec)
        return "its folder has files, but no Delta log" if is_other else ""

    def why_not_restorable(self) -> str:
        """Why no rewind can restore it; empty if one can."""
        if not self.is_folder():
            return self.why_not_delta() or DeltaTable(self._session, self._spec).why_not_restorable()
        return "its folder is that of a streaming query's file sink" if self._folder().exists(LOG) else ""

    def is_folder(self) -> bool:
        """Whether it is a path that has plain files, or can only get such."""
        if self._spec.table is not None or (folder := self._folder()).exists("_delta_log"):
            return False
        return not self.has_delta or folder.exists(APPENDED) or holds_files(self._session, self._spec)

    def exists(self) -> bool:
        """Whether it has a commit or a file."""
        if self._spec.table is not None:
            return bool(describe_table(self._session, self._spec.table))
        return self._folder().exists("_delta_log") or holds_files(self._session, self._spec)

    def url(self) -> str:
        """That of its folder."""
        return without_secrets(self._folder().url())

    def mark(self) -> Mark:
        """What it holds now, as a Delta table. Without a log, that is nothing."""
        # Without a batch, the mark needs no writer's id.
        fields = DeltaTable(self._session, self._spec).restorable().mark("", None)
        return cast("Mark", {"log": CommitLog.DELTA.value, "url": self.url(), **fields})

    def mark_since(self, own: MarkOwner, owner: str) -> Mark:
        """The mark for a point that has none of it, given the point's fields of the query "pipeline/query"."""
        if self.is_folder():
            fields = AppendedFiles(self._folder(), owner).mark("", None)
            return cast("Mark", {"log": APPENDS, "url": self.url(), **fields, **own})
        mark = cast("Mark", {"log": CommitLog.DELTA.value, "url": self.url(), **own})
        return DeltaRestore(self._session, self._folder()).mark_before(mark, owner)

    def writers_since(self, mark: Mark, owner: str) -> Writers:
        """Who has changed its rows since the mark. Raises `InvalidInput` if its log no longer shows that."""
        return DeltaRestore(self._session, self._folder()).writers_since(mark, owner)

    def collect(self, owner: str, retention_s: float) -> None:
        """In a folder, delete the records of the `owner`'s appends and the removed files that are older than this."""
        AppendedFiles(self._folder(), owner).collect(retention_s)

    def has_changed_rows(self, since_ms: int) -> bool:
        """Whether it is a Delta table whose rows may have changed since this time."""
        log = existing_log(self._session, path=self._path())
        return log is not None and source.has_changed_rows(log, since_ms)

    def _folder(self) -> Folder:
        return Folder(self._session, self._path())

    def _path(self) -> str:
        return written_location(self._session, DECLARED_FORMAT, self._spec.option("path"), self._spec.table)
