"""A table that `--writes` or `--reads` names, in the session of the script. Only Delta tables can be written."""

from typing import cast

from pyspark.sql import SparkSession

from pipelines.config.masking import without_secrets
from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.spark.hadoop import Folder
from pipelines.spark.java import has_class
from pipelines.tables.base import Mark, TableSpec
from pipelines.tables.catalog import describe_table, holds_files, written_location
from pipelines.tables.delta import source
from pipelines.tables.delta.log import existing_log
from pipelines.tables.delta.restore import DeltaRestore
from pipelines.tables.delta.table import DeltaTable
from pipelines.tables.formats import DECLARED_FORMAT, CommitLog


class DeclaredTable:
    """The table that is `given` by its path, or by its name in the catalog. It need not exist."""

    def __init__(self, session: SparkSession, given: str) -> None:
        self._session = session
        self.given = given
        # A name can have a slash only in backticks, as in delta.`/lake/orders`.
        is_path = "/" in given and not given.endswith("`")
        self.ref = SinkRef(SinkKind.PATH if is_path else SinkKind.TABLE, DECLARED_FORMAT, given)
        self._spec = TableSpec(DECLARED_FORMAT, {"path": given}) if is_path else TableSpec(DECLARED_FORMAT, {}, given)

    def why_not_delta(self) -> str:
        """Why it is no Delta table, and cannot become one; empty if it is or can."""
        if not has_class(self._session, "io.delta.tables.DeltaTable"):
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
        return self.why_not_delta() or DeltaTable(self._session, self._spec).why_not_restorable()

    def mark(self) -> Mark:
        """What it holds now."""
        # Without a batch, the mark needs no writer's id.
        fields = DeltaTable(self._session, self._spec).restorable().mark("", None)
        url = without_secrets(Folder(self._session, self._path()).url())
        return cast("Mark", {"log": CommitLog.DELTA.value, "url": url, **fields})

    def require_only_writer(self, mark: Mark, owner: str) -> None:
        """Raise `InvalidInput` if anyone but the `owner` has changed its rows since the mark."""
        DeltaRestore(self._session, Folder(self._session, self._path())).require_only_writer(mark, owner)

    def has_changed_rows(self, since_ms: int) -> bool:
        """Whether it is a Delta table whose rows may have changed since this time."""
        log = existing_log(self._session, path=self._path())
        return log is not None and source.has_changed_rows(log, since_ms)

    def _path(self) -> str:
        return written_location(self._session, DECLARED_FORMAT, self._spec.option("path"), self._spec.table)
