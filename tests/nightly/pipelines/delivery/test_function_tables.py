"""A rewind restores the Delta tables that `--writes` declares for a `foreachBatch` function.

The cases that `tests/integration/pipelines/delivery/test_function_tables.py` has no time for.
"""

from contextlib import suppress
from threading import Barrier
from unittest.mock import Mock

import pytest
from confluent_kafka import Producer
from pyspark.errors import StreamingQueryException

from ops.drivers import control
from ops.scripts.deploy import deploy_script
from ops.undo.plan import Request as RewindRequest
from ops.undo.rewind import rewind
from pipelines.scripts.deployment.definition import ROLLFORWARD, Request
from pipelines.spark.commands import CommandWindow, unlisted
from pipelines.tables.calls.executed import written_by
from pipelines.tables.delta.log import NOTE_SETTING
from statestore import failpoints
from statestore.errors import RollforwardError
from statestore.runtime.clock import now_ms
from tests.integration.pipelines.delivery import test_function_tables as in_ci
from tests.integration.pipelines.delivery.test_function_tables import TOTALS, append, calling, rejected
from tests.support.feed import create_topic
from tests.support.warm_scripts import WarmScripts

ON_ENGINE = """
import os
from pyspark.sql import SparkSession

def save(batch, batch_id):
    batch.selectExpr("n % 10 AS k", "n").groupBy("k").sum("n").toDF("k", "n").createOrReplaceTempView("b")
    batch.sparkSession.sql(
        "MERGE INTO {totals} t USING b ON t.k = b.k WHEN MATCHED THEN UPDATE SET n = t.n + b.n WHEN NOT MATCHED THEN INSERT *"
    )
    if os.path.exists("{outage}"):
        raise ValueError("an outage")

options = {{"kafka.bootstrap.servers": "{servers}", "subscribe": "{topic}", "startingOffsets": "earliest"}}
rows = SparkSession.builder.getOrCreate().readStream.format("kafka").load(**options)
rows = rows.select("value").dropDuplicates().selectExpr("bigint(string(value)) * {factor} AS n")
rows.writeStream.queryName("save").foreachBatch(save).start().awaitTermination()
"""


def test_a_revision_that_follows_a_failed_call_gets_no_point_with_half_of_that_call(lake):
    lake.create("totals", TOTALS)
    is_broken = False

    def save(batch, _):
        lake.add_to("totals", batch)
        if is_broken:
            raise ValueError("an outage")

    job = lake.deploy("sales", save=calling(save), writes={"save": "totals"})
    job.send("1")
    job.run()
    job.send("11")
    is_broken = True
    with pytest.raises(StreamingQueryException, match="an outage"):
        job.run()
    is_broken = False
    job.replace(factor=100)
    job.run()
    job.replace(factor=1)
    job.rewind(before_revision=2)
    job.run()
    assert [(1, 12)] == lake.rows("totals", "k", "n")


def test_on_the_engine_too_no_point_has_half_of_a_failed_call(lake, unique, kafka):
    def deploy(factor, tables="totals"):
        fields = {"totals": lake.sql_name("totals"), "outage": outage, "servers": kafka, "topic": unique}
        (file := lake.folder / "job.py").write_text(ON_ENGINE.format(**fields, factor=factor))
        request = Request(unique, file, replaces=True, written_tables=lake.declared({"save": tables}))
        assert ROLLFORWARD == deploy_script(request, settings, scripts.registry).script.queries[0].engine
        control.start(settings, scripts.registry, unique)

    def process(*values):
        for value in values:
            send(kafka, unique, value)
        scripts.drivers[unique].catch_up("save")

    settings, outage = lake.settings.model_copy(update={"tasks": 1, "metrics": False}), lake.folder / "outage"
    lake.create("totals", TOTALS)
    create_topic(kafka, unique, partitions=1)
    with WarmScripts(settings) as scripts:
        deploy(1)
        process("1")
        control.stop(settings, scripts.registry, unique)
        deploy(1, "totals later")
        outage.touch()
        with pytest.raises(StreamingQueryException, match="an outage"):
            process("11")
        with suppress(RollforwardError):
            control.stop(settings, scripts.registry, unique)
        outage.unlink()
        deploy(100)
        process()
        rewind(settings, scripts.registry, unique, RewindRequest(before_revision=3, reverts=True))
        process()
    assert [(1, 12)] == lake.rows("totals", "k", "n")


def send(servers, topic, value):
    producer = Producer({"bootstrap.servers": servers})
    producer.produce(topic, value)
    assert 0 == producer.flush(30)


def test_a_kill_before_the_marks_leaves_no_point_of_that_batch(lake, kill_at, monkeypatch):
    # Py4J hangs if a function raises what `kill_at` does.
    monkeypatch.setattr(failpoints, "die", Mock(side_effect=OSError("killed")))
    lake.create("totals", TOTALS)
    job = lake.deploy("sales", save=calling(lambda batch, _: lake.add_to("totals", batch)), writes={"save": "totals"})
    job.send("1")
    job.run()
    job.send("11")
    failpoints.arm(lake.folder / "points", failpoints.FUNCTION_TABLE_POINTS[0])
    with pytest.raises(StreamingQueryException, match="killed"):
        job.run()
    job.rewind(at_ms=now_ms())
    job.run()
    assert [(1, 12)] == lake.rows("totals", "k", "n")


def test_a_version_that_a_function_takes_from_its_rows_does_not_skip_the_replay(lake):
    def save(batch, _):
        append(lake, "rows", batch, txnAppId="mine", txnVersion=batch.groupBy().max("n").first()[0])

    job = lake.deploy("sales", save=calling(save), writes={"save": "rows"})
    job.send("1")
    job.run()
    job.replace(factor=100)
    job.send("2")
    job.run()
    job.factor = 1
    job.rewind(before_revision=2)
    job.run()
    assert [1, 2] == lake.rows("rows")


@pytest.mark.parametrize("writer", ["another job", "own note", "another query", "the script, between runs"])
def test_a_change_that_is_not_the_functions_rejects_the_rewind(lake, writer):
    lake.create("totals", TOTALS)
    job = lake.deploy(
        "sales",
        save=calling(lambda batch, _: lake.add_to("totals", batch)),
        other=calling(lambda batch, _: lake.add_to("totals", batch, job.session)),
        writes={"save": "totals"},
    )
    job.send("1")
    job.run("save")
    then = now_ms()
    if writer == "another query":
        job.run("other")
        rejected(lake, job, "names only its pipeline", at_ms=then, queries=["save"])
        return
    if writer == "the script, between runs":
        job.session.sql(f"INSERT INTO {lake.sql_name('totals')} VALUES (7, 7)")
    with job.driver():
        if writer == "own note":
            job.session.conf.set(NOTE_SETTING, "ticket 7")
        query = job.writer("save").trigger(processingTime="0 seconds").start()
        if writer == "another job":
            lake.session.sql(f"DELETE FROM {lake.sql_name('totals')}")
        job.send("2")
        query.processAllAvailable()
    reason = {"another job": "--allow-lost-edits", "own note": "without Rollforward's stamp"}.get(
        writer, "another writer has appended rows"
    )
    assert reason in "".join(job.warnings)
    rejected(lake, job, reason, at_ms=then)


def test_a_write_of_the_scripts_own_thread_during_a_call_rejects_the_rewind(lake):
    lake.create("totals", TOTALS)
    meeting = Barrier(2, timeout=60)
    job = lake.deploy("sales", save=calling(lambda *_: [meeting.wait(), meeting.wait()]), writes={"save": "totals"})
    job.send("1")
    with job.driver():
        query = job.writer("save").start()
        meeting.wait()
        job.session.sql(f"INSERT INTO {lake.sql_name('totals')} VALUES (7, 7)")
        meeting.wait()
        query.awaitTermination()
    assert "totals from the script's own thread" in job.warnings[0]
    rejected(lake, job, "from the script's own thread", at_ms=now_ms())


def test_the_pipelines_stamp_is_not_enough_to_rewind_one_of_its_functions(lake):
    for table in ("inner", "outer"):
        lake.create(table, TOTALS)
    job = lake.deploy(
        "sales",
        inner=calling(lambda batch, _: lake.add_to("inner", batch)),
        outer=calling(lambda batch, _: lake.add_to("outer", batch, job.session)),
        writes={"inner": "inner", "outer": "outer"},
    )
    job.send("1")
    job.run()
    then = now_ms()
    job.send("11")
    job.run()
    rejected(lake, job, "names only its pipeline", at_ms=then, queries=["outer"])
    job.rewind(at_ms=then, queries=["inner"])
    job.rewind(at_ms=then)
    assert [(1, 1)] == lake.rows("inner", "k", "n") == lake.rows("outer", "k", "n")


def test_a_table_that_the_function_looks_up_counts_as_a_static_join(lake):
    lake.create("rates", "n LONG")
    save = calling(lambda batch, _: append(lake, "rows", batch))
    job = lake.deploy("sales", save=save, writes={"save": "rows"}, reads={"save": "rates"})
    job.send("1")
    job.run()
    then = now_ms() + 1000
    assert [] == job.preview(at_ms=then).differs
    lake.session.sql(f"INSERT INTO {lake.sql_name('rates')} VALUES (2)")
    rejected(lake, job, "rates, which it joins, has had rows changed", at_ms=then)


def test_the_target_of_each_kind_of_write_is_found(lake):
    session, table = lake.session, lake.sql_name("t")
    lake.create("t", "n LONG")
    rows = session.range(2).toDF("n")
    # The class behind Delta's Python API.
    delta = session._jvm.io.delta.tables.DeltaTable.forPath(session._jsparkSession, lake.path("t"))

    def targets(write):
        window = CommandWindow(session)
        write()
        found = (written_by(session, each) for each in window.close().own)
        return {(each.format, each.target.removeprefix("file:")) for each in found if each is not None}

    def unlisted_write():
        with unlisted(session):
            delta.delete()

    writes = [
        lambda: session.sql(f"INSERT INTO {table} VALUES (1)"),
        lambda: delta.alias("t").merge(rows.alias("s")._jdf, "t.n = s.n").whenNotMatched().insertAll().execute(),
        lambda: delta.updateExpr("n = 1", {"n": "2"}),
        lambda: session.sql(f"DELETE FROM {table}"),
        lambda: rows.write.format("delta").mode("append").save(lake.path("t")),
        lambda: delta.restoreToVersion(1),
    ]
    assert [{("delta", lake.path("t"))}] * len(writes) == list(map(targets, writes))
    assert {("files", lake.path("p"))} == targets(lambda: rows.write.parquet(lake.path("p")))
    created = targets(lambda: session.sql(f"CREATE TABLE {lake.sql_name('c')} USING delta AS SELECT 1 AS n"))
    assert {("delta", f"`spark_catalog`.`delta`.`{lake.path('c')}`")} == created
    harmless = [lambda: session.sql(f"OPTIMIZE {table}"), rows.write.format("noop").mode("append").save, unlisted_write]
    assert [set()] * len(harmless) == list(map(targets, harmless))


@pytest.mark.parametrize("in_thread", [True])
def test_a_forgotten_table_is_shown_and_rejects_the_rewind_until_it_is_declared(lake, in_thread):
    in_ci.test_a_forgotten_table_is_shown_and_rejects_the_rewind_until_it_is_declared(lake, in_thread)
