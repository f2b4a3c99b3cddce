"""Real failures of a query, on the engine and on Spark, show their cause and next step in every view.

The queries share the test's JVM, so the test writes the heartbeat. `test_bad_deploy.py` has whole drivers.
"""

import linecache
import os
import socket
from contextlib import closing

import psycopg2
import pytest
from pyspark.sql import functions as F

from pipelines.metastore.embedded import set_desired_state
from pipelines.script_runtime.queries.running import EngineQuery
from statestore.kafka.admin import Admin
from tests.support.delivery.fixtures import postgres
from tests.support.ops.failed_query import reporting
from tests.support.ops.status_views import page_html, views
from tests.support.script_driver import ScriptPipeline
from tests.support.waiting import await_

__all__ = ["postgres"]
full = pytest.mark.full
REPAIR = "Next: repair what"


@pytest.fixture(params=["engine", "spark"])
def fails(request, settings, unique, script_spark, tmp_path):
    """Runs a query until it fails or retries, and requires the expected texts of every view."""
    on_engine = request.param == "engine"

    def run(save, *expected, udf=None, then=lambda _query: None):
        # As the driver does for a script's stored code.
        linecache.getlines(__file__)
        with pipeline.driver():
            rows = pipeline.read(script_spark)
            rows = rows.dropDuplicates() if on_engine else rows
            rows = rows.select(F.udf(udf)("id")) if udf else rows
            query = rows.writeStream.foreachBatch(save).start(queryName="hourly")
            assert on_engine == isinstance(query, EngineQuery)
            then(query)
            await_("the failure", lambda: query.failure or (on_engine and query.query_driver.waiting_for), 120)
            with reporting(pipeline, query):
                shown = views(settings, pipeline.registry, unique)
                (tmp_path / "page.html").write_text(page_html(settings))
                assert "hourly" not in page_html(settings, shows_errors=False)
        for view in shown:
            assert [] == [part for part in ("failing since", "query hourly", *expected) if part not in view], view
            assert "hourly-delivery" not in view and "hunter22" not in view

    run.on_engine = on_engine
    with closing(ScriptPipeline(settings, unique)) as pipeline:
        set_desired_state(unique, "running", settings, pipeline.registry)
        pipeline.send("a")
        yield run


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def collect(batch, _):
    batch.collect()


def test_a_typo(fails):
    def save(batch, _):
        batch.select("amount").collect()

    line = f'test_everyday_failures.py:{save.__code__.co_firstlineno + 1} in save batch.select("amount").collect()'
    fails(save, f"{line} AnalysisException: [UNRESOLVED_COLUMN", "amount cannot be resolved", "Next: correct the")


@full
def test_a_missing_module(fails):
    def locate(_):
        import shop_locations

        return shop_locations

    cause = "in locate import shop_locations ModuleNotFoundError: No module named 'shop_locations'"
    fails(collect, cause, "Next: install the module", udf=locate)


@full
def test_a_wrong_password(fails, postgres):
    rules = postgres.folder / "data" / "pg_hba.conf"
    rules.write_text(f"host all shop all password\n{rules.read_text()}")
    postgres.stop()
    postgres.start()

    def save(*_):
        psycopg2.connect(host="127.0.0.1", port=postgres.port, user="shop", password="hunter22")

    fails(save, "in save psycopg2.connect(", "OperationalError: ", "password authentication failed", REPAIR)


@full
def test_a_deleted_topic(fails, settings, unique):
    def delete(query):
        query.processAllAvailable()
        Admin(settings.kafka_config()).delete([unique])

    cause = f"{unique}-0 does not exist" if fails.on_engine else "UnknownTopicOrPartitionException: "
    fails(collect, cause, "Next: check the topic's name", then=delete)


@full
def test_a_full_disk(fails):
    def save(*_):
        with open("/dev/full", "wb", buffering=0) as file:
            file.write(b"row")

    fails(save, "OSError: [Errno 28] No space left on device", "Next: free space")


@full
def test_a_lack_of_memory(fails):
    def load(_):
        return bytes(2**60)

    fails(collect, "in load return bytes(2**60) MemoryError Next: give the pipeline more memory", udf=load)


@full
def test_a_service_that_is_down(fails, closed_port):
    def look_up(_):
        socket.create_connection(("127.0.0.1", closed_port))

    fails(collect, "in look_up socket.create_connection(", "ConnectionRefusedError: ", REPAIR, udf=look_up)


@full
def test_a_missing_variable(fails):
    def save(*_):
        print(os.environ["SHOP_TABLE"])

    fails(save, "KeyError: 'SHOP_TABLE'", "correct the script or its variables")


@full
def test_a_missing_connector(fails):
    def save(batch, _):
        batch.write.format("mongodb").mode("append").save()

    fails(save, "in save", "ClassNotFoundException: ", "add its connector to spark.jars.packages")


@full
def test_a_value_that_cannot_be_cast(fails):
    def save(batch, _):
        batch.selectExpr("int(id)").collect()

    fails(save, "in save", "NumberFormatException: [CAST_INVALID_INPUT]", "set spark.sql.ansi.enabled to false")
