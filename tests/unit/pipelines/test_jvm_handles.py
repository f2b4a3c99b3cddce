"""PySpark's private handles to the JVM stay within Spark's adapters."""

import ast
import re
import tomllib

import pytest

from tests import ROOT

HANDLE = re.compile(
    r"\b(_j(vm|df|sc|sparkSession|sqm?|c|conf|rdd|reader|writer?|broadcast|catalog|udf|ava_lang_class)"
    r"|_gateway(_client)?|java_exception)\b"
)
PACKAGES = ("pipelines/spark/", "pipelines/scripts/compiler/catalyst/")
# Each with what it wraps.
ADAPTERS = {
    "pipelines/delivery/stock_query.py": "MemoryStream",
    "pipelines/delivery/writes/capture.py": "DataFrameWriter",
    "pipelines/script_runtime/arrow_batches/hooks.py": "a streaming query's optimizer and sink",
    "pipelines/script_runtime/hosting/intercept.py": "DataStreamWriter",
    "pipelines/scripts/spark_state/rewriter.py": "StateRewriter",
    "pipelines/tables/calls/methods.py": "a script's calls that change a table",
    "pipelines/tables/calls/set_up.py": "a script's calls through Py4J",
    "pipelines/tables/calls/statements.py": "the plans of a script's SQL",
    "pipelines/tables/catalog.py": "the locations of tables",
    "pipelines/tables/delta/arrow_commits.py": "Delta's appends",
    "pipelines/tables/delta/log.py": "Delta's log",
    "pipelines/tables/delta/replace.py": "Delta's overwrites",
    "pipelines/tables/delta/restore.py": "Delta's snapshots",
    "pipelines/tables/files/log.py": "the file sink's log",
    "pipelines/tables/iceberg/log.py": "Iceberg's tables",
    "pipelines/tables/jdbc/connection.py": "JDBC",
    "pipelines/tables/writes/stamps.py": "the Catalyst plan of a write",
}


def uses_handle(source: str) -> bool:
    """Whether the code names a handle, as an attribute or as a string for `getattr`."""
    # Parsing every file would take seconds.
    nodes = list(ast.walk(ast.parse(source))) if HANDLE.search(source) else []
    names = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
    names += [str(node.value) for node in nodes if isinstance(node, ast.Constant)]
    return any(map(HANDLE.fullmatch, names))


@pytest.mark.parametrize(
    ("source", "expected"),
    [("frame._jdf.schema()", True), ("getattr(context, '_jsc')", True), ("self._job  # not _jvm", False)],
)
def test_a_handle_is_recognized(source, expected):
    assert uses_handle(source) == expected


def test_exactly_the_listed_adapters_use_handles():
    files = (file for package in ("infra", "ops", "pipelines", "statestore") for file in (ROOT / package).rglob("*.py"))
    users = {file.relative_to(ROOT).as_posix() for file in files if uses_handle(file.read_text())}
    assert {name for name in users if not name.startswith(PACKAGES)} == set(ADAPTERS)


def test_java_source_is_package_data():
    patterns = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]["pipelines"]
    package = ROOT / "pipelines"
    assert set(package.rglob("*.java")) <= {file for pattern in patterns for file in package.glob(pattern)}
