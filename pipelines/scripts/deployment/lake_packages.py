"""Rejects a Delta or Iceberg package that is built for another version of Spark.

Both use Spark's private API. The wrong build loads, and may write several batches before it calls a missing method.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from pipelines.config.spark_version import installed_spark, line_of
from pipelines.delivery.iceberg_log import ICEBERG_HINT
from pipelines.scripts.deployment.spark_options import DELTA_PACKAGE
from statestore.errors import InvalidInput

_PACKAGE = re.compile(
    r"(?P<name>delta-(?:spark|core)|iceberg-spark(?:-runtime|-extensions)?)"
    r"(?:[-_](?P<spark>\d+\.\d+))?_2\.13[-:](?P<version>\d+\.\d+)"
)
_SPARK_IN_POM = re.compile(r"<artifactId>spark-sql_2\.13</artifactId>\s*<version>(\d+\.\d+)")
# The first release of Delta for any Spark that is supported.
_OLDEST_DELTA = (4, 1)


def require_built_for_spark(packages: Iterable[Path | str]) -> None:
    """Raise `InvalidInput` if one of these Maven coordinates or jars is Delta or Iceberg for another Spark."""
    for package in map(Path, packages):
        if (found := _PACKAGE.search(package.name)) and not _fits(package, found):
            raise InvalidInput(
                "the script names a package that is built for another version of Spark",
                package=package.name,
                spark=installed_spark(),
                hint=f"use {DELTA_PACKAGE}" if found["name"].startswith("delta") else ICEBERG_HINT,
            )


def _fits(package: Path, found: re.Match[str]) -> bool:
    if spark := found["spark"] or _spark_in_pom(package):
        return line_of(spark) == line_of(installed_spark())
    return line_of(found["version"]) >= _OLDEST_DELTA


def _spark_in_pom(jar: Path) -> str:
    """The version of Spark that a jar in a Maven repository depends on. Delta's default build has none in its name."""
    pom = jar.with_suffix(".pom")
    found = _SPARK_IN_POM.search(pom.read_text(encoding="utf-8")) if pom.is_file() else None
    return found[1] if found else ""
