"""Lets a script's call to Spark run only if all its changes are files that Hadoop writes, or are in Spark's in-memory catalog.

The sandbox takes those. Of any other write the rows are captured, and any other statement is left out.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pyspark.sql import SparkSession

from pipelines.compare.preview.outputs import Outputs
from pipelines.script_runtime.hosting.spark_guard import SparkGuard, change_of
from pipelines.script_runtime.hosting.targets import target_of
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.sandbox import isolate_session
from pipelines.tables.calls.changes import Change, Effect
from pipelines.tables.calls.methods import is_temporary_view, name_parts
from pipelines.tables.catalog import catalog_of, describe_table
from pipelines.tables.formats import DELTA, is_file_format
from pipelines.tables.writes.base import Write

_SESSION_CATALOG = "spark_catalog"
_OWN_CATALOGS = ("builtin", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
# For an existing Delta table, these change only its files.
_OF_DATA = (Effect.SAVE, Effect.ADD, Effect.MODIFY, Effect.VACUUM)


class SandboxGuard(SparkGuard):
    """`skipped` has the target and the place of each statement that was left out."""

    def __init__(self, outputs: Outputs) -> None:
        self.skipped: list[str] = []
        self._outputs = outputs

    def _write(self, write: Write, place: str) -> None:
        session, change = write.frame.sparkSession, change_of(write)
        if is_redirected(session, change):
            isolate_session(session)
            write.plain()
            self._outputs.expect(session, change, write.frame.schema)
        else:
            self._outputs.capture_write(write)

    def _call(
        self,
        session: SparkSession | None,
        changes: Sequence[Change],
        place: str,
        run: Callable[[], Any],
        substitute: Callable[[], Any],
    ) -> Any:
        others = [each for each in changes if not each.is_of_files]
        if not others:
            return run()
        if session is not None and all(is_redirected(session, each) for each in others):
            isolate_session(session)
            result = run()
            for each in others:
                self._outputs.expect(session, each)
            return result
        for change in others:
            target = target_of(session, change)
            if not (change.if_missing and target.is_found):
                self.skipped.append(f"{target.label} ({place})")
        return substitute()


def is_redirected(session: SparkSession, change: Change) -> bool:
    """Whether the change is known to stay in the sandbox."""
    with suppress(*SPARK_ERRORS):
        if name := change.database or change.view or change.function:
            return _is_own_catalog(session, name) and _is_in_memory(session)
        if change.table:
            return _is_redirected_table(session, change)
    return not change.table and bool(change.path) and _has_only_files(change.format)


def _is_redirected_table(session: SparkSession, change: Change) -> bool:
    parts = name_parts(session, change.table)
    if is_temporary_view(session, change.table):
        # It may stand for any data source.
        return change.effect is Effect.DROP
    if len(parts) == 2 and "/" in parts[1]:
        return is_redirected(session, replace(change, table="", path=parts[1], format=parts[0].lower()))
    if not _is_own_catalog(session, change.table):
        return False
    provider = describe_table(session, change.table).get("Provider", "").lower()
    if not _is_in_memory(session):
        return provider == DELTA and change.effect in _OF_DATA and not (change.attaches_folder or change.path)
    if change.effect in (Effect.CREATE, Effect.DROP):
        return True
    default = str(session.conf.get("spark.sql.sources.default")).lower()
    # A replacement can give a table another format.
    requested = change.format if change.effect is Effect.REPLACE or not provider else ""
    return all(_has_only_files(each) for each in (provider or default, requested or provider or default))


def _has_only_files(format_name: str) -> bool:
    return format_name == DELTA or is_file_format(format_name)


def _is_own_catalog(session: SparkSession, name: str) -> bool:
    plugin = session.conf.get(f"spark.sql.catalog.{_SESSION_CATALOG}")
    return catalog_of(session, name)[0].lower() == _SESSION_CATALOG and plugin in _OWN_CATALOGS


def _is_in_memory(session: SparkSession) -> bool:
    return session.conf.get("spark.sql.catalogImplementation") == "in-memory"
