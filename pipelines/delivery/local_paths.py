"""Finds writes to a local path that Spark's executors do not share with the driver.

Executors write the data files and the driver commits them. On a cluster such a write succeeds, but each file stays on
the disk of the executor that wrote it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from pyspark.sql import SparkSession

from pipelines.config.settings import Settings
from pipelines.delivery.guarantees import is_file_format
from pipelines.delivery.hadoop import Folder, catalog_of, database_folder, describe_table
from pipelines.delivery.writes.base import Write
from pipelines.spark.cluster import is_cluster
from statestore.errors import InvalidConfig

REMEDY = "use a URL such as s3a://, or list the folder in the setting shared_dirs if every machine mounts it"
_TABLE_FORMATS = ("delta", "iceberg", "hudi", "paimon", "hive")
_WITHOUT_FILES = ("kafka", "jdbc", "console", "noop", "memory", "foreach", "foreachbatch")
_FILE_SCHEME = re.compile(r"^file:(//[^/]*)?", re.IGNORECASE)
_SCHEME = re.compile(r"[^/:]+:")
_LOCAL_PATH = re.compile(r"\.{0,2}/|file:", re.IGNORECASE)


def is_shared(location: str, settings: Settings) -> bool:
    """Whether every machine can reach a location: it is remote, or below `shared_dirs` or `checkpoint_url`."""
    path = _FILE_SCHEME.sub("", location)
    roots = (*map(str, settings.shared_dirs), _FILE_SCHEME.sub("", settings.checkpoint_url))
    is_below = any(Path(os.path.abspath(path)).is_relative_to(os.path.abspath(root)) for root in roots if root)
    return is_below or bool(_SCHEME.match(path))


def unshared_path(session: SparkSession, location: str, settings: Settings) -> str | None:
    """The absolute path of a location that is on the local disk and not declared as shared; otherwise None."""
    if location and not _SCHEME.match(location):
        location = Folder(session, location).url()
    return _FILE_SCHEME.sub("", location) if location and not is_shared(location, settings) else None


def require_shared(session: SparkSession, location: str, settings: Settings, **fields: object) -> None:
    """Raise `InvalidConfig` if Spark runs on a cluster, and its executors would write `location` on their own disks."""
    if is_cluster(settings) and (path := unshared_path(session, location, settings)):
        raise InvalidConfig(
            "Spark's executors would write to their own disks, and the files would be lost",
            **fields,
            path=path,
            hint=REMEDY,
        )


def written_location(session: SparkSession, format_name: str, path: str, table: str | None) -> str:
    """The folder in which a write puts its files; empty if it has none, or if only a remote catalog knows it."""
    kind = format_name.lower()
    if table is None and kind == "iceberg" and path and "/" not in path:
        table = path
        path = ""
    if table is not None:
        about = describe_table(session, table)
        kind = about.get("Provider", kind).lower()
        path = about.get("Location", "") if about else path or _default_location(session, table)
    if kind in _WITHOUT_FILES:
        return ""
    # For another connector, the option `path` may be the name of an index or a table.
    return path if is_file_format(kind) or kind in _TABLE_FORMATS or _LOCAL_PATH.match(path) else ""


def _default_location(session: SparkSession, table: str) -> str:
    """Where the catalog would create the table."""
    catalog, parts = catalog_of(session, table)
    if _LOCAL_PATH.match(parts[-1]) or "://" in parts[-1]:
        # As in delta.`/lake/orders`.
        return parts[-1]
    if catalog.lower() != "spark_catalog":
        warehouse = session.conf.get(f"spark.sql.catalog.{catalog}.warehouse", None) or ""
        # A REST catalog's warehouse may be a name.
        return "/".join([warehouse, *parts]) if "/" in warehouse else ""
    database = parts[-2] if len(parts) > 1 else session.catalog.currentDatabase()
    folder = database_folder(session, database)
    return f"{folder}/{parts[-1].lower()}" if folder else ""


def write_check(settings: Settings) -> Callable[[Write], None]:
    """A function that applies `require_shared` to a batch write. It looks each table up only until it has passed."""
    passed: set[tuple[str, str]] = set()

    def check(write: Write) -> None:
        session = write.frame.sparkSession
        path = write.option("path")
        if (write.table, path) not in passed:
            require_shared(session, written_location(session, write.format, path, write.table), settings)
            if write.table is not None:
                passed.add((write.table, path))

    return check
