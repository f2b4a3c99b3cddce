"""The `Table` for a folder of files."""

from functools import cached_property

from pyspark.sql.types import StructType

from pipelines.spark.hadoop import Folder
from pipelines.tables.appenders import Appenders
from pipelines.tables.base import ArrowCommits, Restorable, Table
from pipelines.tables.batch import Delivery
from pipelines.tables.catalog import holds_files, written_folder
from pipelines.tables.files.append import FilesTarget
from pipelines.tables.files.appended import AppendedFiles
from pipelines.tables.files.arrow_commits import FileAppends
from pipelines.tables.files.exchange import LOG, SinkLog
from pipelines.tables.files.log import FileLog
from pipelines.tables.files.removed import RemovedFiles
from pipelines.tables.files.replace import FileReplace
from pipelines.tables.files.restore import FileRestore
from pipelines.tables.formats import format_named
from pipelines.tables.owner import Owner
from pipelines.tables.slices import Replaceable
from pipelines.tables.summary import TableSummary
from pipelines.tables.writer import Writer
from pipelines.tables.writes.base import Call, FrameTarget, Write
from statestore.errors import InvalidInput
from statestore.failpoints import reach


class FileTable(Table):
    """Spark's file sink lists its files in a log, whose batch ids must be consecutive. A function's appends have none."""

    @cached_property
    def _log(self) -> FileLog:
        return FileLog(self.session, self.path)

    def may_hold_rows(self) -> bool:
        return holds_files(self.session, self.spec)

    def summary(self, before: TableSummary | None) -> TableSummary | None:
        if (last := self.last_batch("")) < 0:
            return None
        return TableSummary(
            last, SinkLog(self.session, Folder(self.session, self.path, self.spec.options)).changed_ms()
        )

    def tidy(self, retention_s: float) -> None:
        if self.path:
            folder = Folder(self.session, self.path, self.spec.options)
            SinkLog(self.session, folder).finish()
            RemovedFiles(folder).collect(retention_s)

    def last_batch(self, query_id: str) -> int:
        # Opening the log would create its folder.
        return self._log.last() if self.path and Folder(self.session, self.path).exists(LOG) else -1

    def claim(self, owner: str, delivery: Delivery) -> int:
        return self._log.claim(owner, delivery)

    def skip_batches(self, through: int) -> None:
        for empty in range(self._log.last() + 1, through + 1):
            self._log.add(empty, ())
            reach("spark-rewind.sink-padded")

    def arrow_commits(self, schema: StructType, writer: Writer, owner: str | None) -> ArrowCommits:
        return FileAppends(self._log, owner)

    def append_target(self, write: Write, call: Call) -> FrameTarget:
        return FilesTarget(write, call)

    def why_not_replaceable(self, *, by_function: bool) -> str:
        if by_function:
            return "files that foreachBatch appends have no log in which to replace them atomically"
        if format_named(self.spec.format).can_backfill:
            return ""
        return f"{self.spec.format} files cannot be rewritten without changing other rows"

    def replaceable(
        self, owner: Owner, *, keeps_ids: bool = False, retention_s: float = 0, appenders: Appenders = tuple
    ) -> Replaceable:
        if reason := self.why_not_replaceable(by_function=False):
            raise InvalidInput(reason)
        return FileReplace(self.session, self._existing_path(), self.spec, keeps_ids=keeps_ids, retention_s=retention_s)

    def as_destination(self, owner: Owner, *, dry_run: bool) -> Replaceable:
        files = FileReplace(self.session, self.path, self.spec, keeps_ids=False)
        files.claim(owner.name, dry_run=dry_run)
        return files

    def restorable(self) -> Restorable:
        return FileRestore(self.session, written_folder(self.session, self.spec))


class AppendedFolder(Table):
    """A folder as the target of the function of the query that its option `owner` names."""

    def restorable(self) -> Restorable:
        return AppendedFiles(Folder(self.session, self.path), self.spec.option("owner"))
