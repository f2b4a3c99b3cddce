"""The contract of `pipelines.tables` for each format, and what only Delta has. `tests/nightly/iceberg` has Iceberg's."""

import math
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from pyspark.java_gateway import ensure_callback_server_started
from pyspark.sql import SparkSession

from pipelines.delivery.callback import GuardedCallback
from pipelines.delivery.sinks import sink_of
from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.lineage import target_location
from pipelines.tables.base import TableSpec
from pipelines.tables.delta.log import DeltaLog
from pipelines.tables.marks import restorable_sink
from pipelines.tables.open import open_sink
from pipelines.tables.owner import identity_of
from pipelines.tables.sources import TableOffset, unread_since
from pipelines.tables.writer import Writer
from pipelines.undo.checkpoints import require_table_input
from pipelines.undo.points import StreamedTable
from statestore.errors import InvalidInput
from tests.support.delivery.restores import SCHEMA, EngineSink
from tests.support.delivery.table_contract import COLUMNS, Subject, TableContract
from tests.support.sinks import numbers


def at_path(session, kind, path, rejects):
    def rows():
        return numbers(
            session.read.format(kind).schema(SCHEMA).load(path) if kind != "delta" else session.read.load(path, kind)
        )

    return Subject(session, TableSpec(kind, {"path": path}), rows, rejects)


def by_name(session, name, rejects):
    return Subject(session, TableSpec("delta", {}, name), lambda: numbers(session.table(name)), rejects)


class InMemoryCatalog:
    """Gives Delta its own client for Unity Catalog, with its in-memory substitute for the server."""

    class Java:
        implements = ("org.apache.spark.sql.delta.coordinatedcommits.CatalogManagedCommitCoordinatorBuilder",)

    def __init__(self, java):
        commits = java.org.apache.spark.sql.delta.coordinatedcommits
        server = commits.InMemoryUCClient("metastore", commits.InMemoryUCCommitCoordinator())
        self._client = java.io.delta.storage.commit.uccommitcoordinator.UCCommitCoordinatorClient({}, server)

    def buildForCatalog(self, _session, _catalog):
        return self._client


@pytest.fixture
def managed(session, unique):
    """The name of a catalog-managed table."""
    java = session._jvm
    provider = java.org.apache.spark.sql.delta.coordinatedcommits.CatalogManagedCommitCoordinatorProvider
    if provider.getBuilder("spark_catalog").isEmpty():
        ensure_callback_server_started(session.sparkContext._gateway)
        provider.registerBuilder("spark_catalog", InMemoryCatalog(java))
    properties = f"'delta.feature.catalogManaged' = 'supported', 'io.unitycatalog.tableId' = '{uuid.uuid4()}'"
    # Otherwise only Unity Catalog may create one. With this property, Delta would also allow access by path.
    java.System.setProperty("spark.testing", "true")
    try:
        session.sql(f"CREATE TABLE {unique} ({COLUMNS}) USING delta TBLPROPERTIES ({properties})")
    finally:
        java.System.clearProperty("spark.testing")
    return unique


class TestDelta(TableContract):
    @pytest.fixture
    def subject(self, session, tmp_path):
        return at_path(session, "delta", str(tmp_path / "table"), {})


class TestCatalogManagedDelta(TableContract):
    @pytest.fixture
    def subject(self, session, managed):
        return by_name(session, managed, dict.fromkeys(("backfill", "rewind"), "catalog-managed"))


class TestParquet(TableContract):
    @pytest.fixture
    def subject(self, session, tmp_path):
        return at_path(session, "parquet", str(tmp_path / "files"), {})


class TestJdbc(TableContract):
    @pytest.fixture
    def subject(self, session, postgres, unique):
        def rows():
            return [n for (n,) in postgres.sql(f"SELECT n FROM {unique} ORDER BY n")]

        postgres.sql(f"CREATE TABLE {unique} ({COLUMNS})")
        spec = TableSpec("jdbc", {**postgres.jdbc, "dbtable": unique})
        return Subject(session, spec, rows, {"rewind": "only from Delta and from file sinks"}, has_sink=False)


def in_new_thread(call):
    """A driver delivers and marks in threads of its own, which have no active session."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call).result()


def test_a_function_on_the_engine_has_an_active_session_as_on_spark(session):
    found = []
    writer = Writer("foreachBatch", function=lambda *_: found.append(SparkSession.getActiveSession() is not None))
    sink = EngineSink(session, "delta", "")
    sink.writer = writer
    in_new_thread(lambda: sink.write([1]))
    assert [True] == found


def test_a_catalog_managed_source_is_rejected_by_name_and_shows_its_lag(session, managed):
    session.sql(f"INSERT INTO {managed} (n) VALUES (1)")
    log = DeltaLog(session, name=managed)
    path, start = (
        log.folder.url(),
        {"reservoirId": "id", "reservoirVersion": 1, "isStartingVersion": False, "index": -1},
    )
    assert unread_since(session, {"description": f"DeltaSource[{path}]", "endOffset": start}) < math.inf
    read = {**start, "reservoirVersion": 2}
    assert math.inf == unread_since(session, {"description": f"DeltaSource[{path}]", "endOffset": read})
    with pytest.raises(InvalidInput, match="catalog-managed"):
        require_table_input(session, [StreamedTable(path, [])], TableOffset.from_json(start), None, None)


def test_the_engines_file_sink_has_its_folder_before_its_first_batch(session, tmp_path):
    writer = Writer("parquet", {"path": str(tmp_path / "files")})
    assert ("", False) == (open_sink(session, writer).why_spark_writes(SCHEMA, writer), (tmp_path / "files").exists())
    with closing(sink_of(session, SCHEMA, writer, owner="p/q")) as sink:
        sink.open()
        assert session.readStream.schema(SCHEMA).parquet(str(tmp_path / "files")).isStreaming


def test_a_backfill_and_a_rewind_agree_on_who_has_written(session, tmp_path):
    table = EngineSink(session, "delta", tmp_path / "table")

    def append(owner, identity, *some):
        with closing(
            GuardedCallback(lambda rows, _: rows.write.save(table.path, "delta", "append"), owner=owner)
        ) as call:
            call.run(table.frame(*some), 0, identity)

    table.write([1])
    mark = table.mark()
    append("p/q", table.identity, 6)
    table.backfill(7)
    table.check(mark)
    append("p/other", identity_of("other"), 8)
    with pytest.raises(InvalidInput, match="another writer"):
        table.backfill(7)
    with pytest.raises(InvalidInput, match="another writer"):
        table.check(mark)


def test_a_rewinds_plan_warns_of_the_change_feed_and_of_commits_that_s3_does_not_guard(session, tmp_path):
    table = EngineSink(session, "delta", tmp_path / "table")
    table.session.conf.set("spark.databricks.delta.properties.defaults.enableChangeDataFeed", "true")
    # The log store that Delta 4.4 uses for S3, on a local disk.
    conf, setting = session._jsparkSession.sparkContext().conf(), "spark.delta.logStore.file.impl"
    conf.set(setting, "io.delta.storage.S3SingleDriverLogStore")
    try:
        table.write([1])
        with jvm.active(table.session):
            unguarded, feed = restorable_sink(table.session, table.writer).restorable().warnings()
    finally:
        conf.remove(setting)
    assert "overwrite each other's commit" in unguarded and "after an OPTIMIZE" in feed


def test_a_functions_relative_path_is_not_taken_for_the_name_of_a_table(session):
    location = target_location(session, SinkRef(SinkKind.PATH, "delta", "orders"))
    assert location == target_location(session, SinkRef(SinkKind.PATH, "files", "orders"))
    assert location != target_location(session, SinkRef(SinkKind.TABLE, "delta", "orders"))
