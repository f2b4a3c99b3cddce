"""Looks up the table, folder or database that a call to Spark would change."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace

from pyspark.sql import SparkSession

from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.file_calls import comparable
from pipelines.spark.hadoop import Folder
from pipelines.tables.calls.changes import Change, Effect, quoted_name
from pipelines.tables.calls.methods import current_namespace, is_temporary_view, name_parts
from pipelines.tables.catalog import catalog_of, written_location
from pipelines.tables.formats import format_named
from pipelines.tables.open import database_has_table
from pipelines.tables.writes.base import Write

_SESSION_CATALOG = "spark_catalog"


@dataclass(frozen=True)
class Target:
    """What a change applies to. One that cannot be looked up counts as existing, and a folder without files does not.

    keys: its location and its name, as far as they are known. Both nest like paths, and the first identifies its data.
    undeclared_url: the folder of a table that has files, but is not in the catalog.
    """

    label: str
    exists: bool = True
    keys: tuple[str, ...] = ()
    undeclared_url: str = ""


def target_of(session: SparkSession, change: Change) -> Target:
    """The target of a change."""
    with suppress(*SPARK_ERRORS):
        if change.database:
            return _database(session, change.database)
        if change.table:
            return _table(session, change)
        if change.path and written_location(session, change.format or "parquet", change.path, None):
            return _folder(session, change)
    unknown = f"a target of the format {change.format}" if change.format else "an unknown target"
    return Target(change.database or change.table or change.path or unknown)


def database_target(write: Write) -> Target | None:
    """The table of a write to a database; None for any other. Raises Spark's error in an outage, as the write would."""
    if (exists := database_has_table(write)) is None:
        return None
    return Target(write.destination({})[2], exists, (f"{write.option('url')} {write.option('dbtable')}",))


def declare(session: SparkSession, change: Change, target: Target) -> None:
    """Add a table to the catalog with the files that it already has, in place of a skipped call that would create it."""
    # The files may have another format. That matters only to a script that reads the table, which then fails.
    with suppress(*SPARK_ERRORS):
        options = {name: value for name, value in change.options.items() if name.lower() != "path"}
        if format_named(change.format).has_versions:
            # Its log has its schema and partitions.
            session.catalog.createTable(change.table, target.undeclared_url, change.format)
            return
        session.catalog.createTable(change.table, target.undeclared_url, change.format or None, None, None, **options)
        if any(column.isPartition for column in session.catalog.listColumns(change.table)):
            session.catalog.recoverPartitions(change.table)


def _folder(session: SparkSession, change: Change) -> Target:
    folder = Folder(session, change.path, change.options)
    location = comparable(folder.url())
    return Target(location, any(folder.files("")), (location,))


def _database(session: SparkSession, name: str) -> Target:
    catalog, parts = catalog_of(session, name)
    exists = session.catalog.databaseExists(quoted_name((catalog, *parts)))
    return Target(f"database {'.'.join(parts)}", exists, (_key(catalog, parts),))


def _table(session: SparkSession, change: Change) -> Target:
    given = name_parts(session, change.table)
    label = f"table {'.'.join(given)}"
    if not change.effect.creates and is_temporary_view(session, change.table):
        # A write to a view reaches the data behind it, but dropping the view does not.
        return Target(label, exists=change.effect is not Effect.DROP)
    catalog, parts = catalog_of(session, change.table)
    if len(parts) == 2 and "/" in parts[1]:
        # As in delta.`/lake/orders`.
        return _folder(session, replace(change, path=parts[1]))
    if len(given) == 1:
        parts = [*current_namespace(session), *parts]
    name = quoted_name((catalog, *parts))
    key = _key(catalog, parts)
    is_declared = session.catalog.tableExists(name)
    url = written_location(session, change.format or "parquet", change.path, name)
    if not url:
        # A new table of the session's catalog can stand for existing data, as with USING jdbc.
        is_foreign = catalog.lower() == _SESSION_CATALOG and change.effect.creates
        may_exist = is_foreign and session.catalog.databaseExists(quoted_name((catalog, *parts[:-1])))
        return Target(label, is_declared or may_exist, (key,))
    if is_declared:
        # Replacing a table can also move it to a folder with other data.
        if change.path and (other := _folder(session, change)).exists:
            return Target(label, keys=(*other.keys, key))
        return Target(label, keys=(comparable(url if ":" in url else Folder(session, url).url()), key))
    if catalog.lower() != _SESSION_CATALOG and not change.path:
        # Such a catalog chooses a location by itself, which Hadoop may be unable to read.
        return Target(label, exists=False, keys=(key,))
    folder = _folder(session, replace(change, path=url))
    if folder.exists and change.effect.creates:
        return Target(label, keys=(*folder.keys, key), undeclared_url=Folder(session, url, change.options).url())
    return Target(label, exists=False, keys=(*folder.keys, key))


def _key(catalog: str, parts: list[str]) -> str:
    return "/".join(("catalog:", catalog, *parts)).lower()
