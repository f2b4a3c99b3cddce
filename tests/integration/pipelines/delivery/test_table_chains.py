"""The lineage and lag of real queries on Spark, also while they hang."""

import json
from contextlib import closing

import pytest

from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.scripts.compiler.lineage import location_of, target_location, with_lineage
from pipelines.scripts.deployment.definition import SPARK, QueryRecord
from pipelines.tables.writer import Writer
from tests.support.table_chains import TableChain, require_chained, writer_of


@pytest.fixture
def chain(settings, unique):
    with closing(TableChain(settings, unique)) as made:
        yield made


@pytest.mark.parametrize("by_function", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_folders_reader_follows_its_writer(chain, session, tmp_path, by_function):
    path = str(tmp_path / "bronze")

    def write(writer):
        if by_function:
            return writer.foreachBatch(lambda frame, _: frame.write.parquet(path, "append")).start()
        return writer.start(path)

    require_chained(chain, session, write, lambda: session.readStream.schema("id STRING").parquet(f"file:{path}/"))


@pytest.mark.full
def test_a_limited_batch_of_a_delta_table_leaves_the_later_versions_as_lag(chain, session):
    with chain.running(session):
        bronze = writer_of(chain.read(session), "bronze").format("delta").toTable(chain.name)
        for value in "abc":
            chain.send(value)
            bronze.processAllAvailable()
        stream = session.readStream.options(startingVersion=0, maxFilesPerTrigger=1).table(chain.name)
        writer_of(stream, "silver").foreachBatch(chain.hang).start()
        assert {"bronze"} == chain.parents("silver")
        for lag in (2, 1, 0):
            chain.batches.release()
            chain.await_lag("silver", lag)


@pytest.mark.full
@pytest.mark.parametrize("option", ["assign", "subscribePattern"])
def test_the_lag_of_a_kafka_source_grows_while_its_query_hangs(chain, session, kafka, option):
    value = json.dumps({chain.name: [0]}) if option == "assign" else f"^{chain.name}$"
    options = {"kafka.bootstrap.servers": kafka, "startingOffsets": "earliest", option: value}
    with chain.running(session):
        chain.send("a")
        writer_of(session.readStream.load(format="kafka", **options), "copy").foreachBatch(chain.hang).start()
        chain.batches.release()
        chain.await_lag("copy", 0)
        for lag in (1, 2):
            chain.send("b")
            chain.await_lag("copy", lag)


@pytest.mark.parametrize("kind", ["parquet", pytest.param("delta", marks=pytest.mark.full)])
def test_a_table_has_one_location_by_name_and_by_path(session, settings, unique, tmp_path, kind):
    (tmp_path / "a table").mkdir()
    path = str(tmp_path / "a table")
    session.sql(f"CREATE TABLE {unique} (id STRING) USING {kind} LOCATION '{path}'")
    by_path = session.readStream.load(path, kind, "id STRING" if kind == "parquet" else None)
    record = QueryRecord("q", SPARK, "", "", "", "", "")
    for frame in (by_path, session.readStream.table(unique)):
        assert (f"file://{path}",) == with_lineage(record, frame, Writer("noop"), settings, str).tables
    assert f"file://{path}" == target_location(session, SinkRef(SinkKind.TABLE, "", unique))


def test_a_location_has_no_login():
    assert "s3://lake/raw" == location_of(None, "parquet", "s3a://key:secret@lake//raw/", None)
