"""The lag of stopped pipelines on a real broker. The tests write the batch log as a driver does."""

import json
import socket
import time
from base64 import b64encode
from contextlib import closing

import confluent_kafka as ck
import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.definitions import build_definitions
from ops.observability import lag as lag_module
from ops.observability.health import table_findings
from ops.observability.lag import measure_lags
from pipelines.driver.batch_log import BatchLogWriter
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.embedded import deploy, execute
from pipelines.metastore.positions import Position, record_position
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, deploy_job
from pipelines.reads.backlog import BacklogReader
from pipelines.scripts.deployment.bundle import MAIN, Bundle
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from statestore.kafka.admin import Admin
from statestore.log.batch_log import Done, Planned, Range
from tests.support.batches import batch_row
from tests.support.feed import create_topic
from tests.support.pipeline import settings_for
from tests.support.transactions import await_ended

T0 = 1_700_000_000_000
JOIN = """
CREATE STREAM orders (id INT, shop STRING) WITH (kafka_topic='{0}-orders', value_format='json');
CREATE STREAM payments (id INT) WITH (kafka_topic='{0}-payments', value_format='json');
CREATE TABLE paid AS SELECT o.shop, COUNT(*) AS n
  FROM orders o JOIN payments p WITHIN 1 HOUR GRACE PERIOD 1 MINUTE ON o.id = p.id GROUP BY o.shop;
"""


class Stopped:
    """A pipeline without a driver, over the topics `orders` and `payments` of two partitions each."""

    def __init__(self, kafka, name, home):
        self.kafka = kafka
        self.name = name
        self.orders = f"{name}-orders"
        self.payments = f"{name}-payments"
        self.settings = settings_for(home, kafka)
        self.registry = Registry(self.settings.metastore)
        self.admin = Admin(self.settings.kafka_config())
        for topic in (self.orders, self.payments):
            create_topic(kafka, topic, 2)

    def deploy_join(self):
        row, _ = deploy(JOIN.format(self.name), self.name, self.settings, self.registry)
        self.stages = deployed_stages(row)

    def deploy_on_spark(self, **topics_by_query):
        queries = [QueryRecord(name, SPARK, "", "", "", "", "", topics) for name, topics in topics_by_query.items()]
        self.deploy_queries(self.name, *queries)

    def deploy_queries(self, name, *queries):
        bundle = Bundle({MAIN: b""}, (), "/job.py", "/", {})
        script = Script("job.py", bundle.fingerprint, queries=queries).to_json()
        execute(deploy_job(name, Job(script, (), b64encode(bundle.packed()).decode())), self.settings)

    def send(self, topic, *times, partition=0, producer=None):
        producer = producer or ck.Producer({"bootstrap.servers": self.kafka})
        for time_ms in times:
            producer.produce(topic, b"{}", partition=partition, timestamp=time_ms)
        assert producer.flush(30) == 0

    def finish(self, batch, spans, stages):
        """Record a batch over partition 0 of each topic of `spans` as finished in these stages."""
        ids = self.admin.describe(list(spans))
        inputs = [each.topic for each in self.stages[0].stage.inputs]
        ranges = tuple(Range(t, ids[t].topic_id, 0, *span, inputs.index(t)) for t, span in spans.items())
        for deployed in stages:
            with closing(BatchLogWriter(deployed, self.settings.kafka_config(), attempts=3)) as writer:
                writer.own()
                planned = Planned(batch, writer.hash, ranges)
                writer.plan(planned)
                writer.finish(planned, Done(batch))
            await_ended(self.kafka, deployed.batches_topic, partitions=deployed.stage.tasks + 1)

    def has_read(self, query, pipeline="", **fields):
        record_position(self.registry.engine, self.registry.pipeline(pipeline or self.name), query, Position(**fields))

    def lag(self):
        return measure_lags(self.settings, self.registry)[self.name]

    def unread(self):
        [query] = self.lag().queries
        return query.offsets, query.oldest_unread_ms


def on_spark(name, *sources, outputs=()):
    return QueryRecord(name, SPARK, "", "", "", "", "", sources=sources, outputs=outputs)


@pytest.fixture
def stopped(kafka, unique, tmp_path, monkeypatch):
    monkeypatch.setattr(lag_module, "MEASURE_S_MAX", 60.0)
    pipeline = Stopped(kafka, unique, tmp_path)
    with closing(pipeline.registry):
        yield pipeline


def test_markers_and_aborted_open_or_deleted_records_have_no_age(stopped):
    orders = stopped.orders
    stopped.deploy_on_spark(copy=(orders,))
    writer = ck.Producer({"bootstrap.servers": stopped.kafka, "transactional.id": stopped.name})
    writer.init_transactions()

    def transaction(end, *times):
        writer.begin_transaction()
        stopped.send(orders, *times, producer=writer)
        if end is not None:
            end()
            await_ended(stopped.kafka, orders, partitions=2)

    transaction(writer.commit_transaction, T0)
    stopped.registry.add_batch(batch_row(stopped.name, "copy", 0, offsets={"0": [0, 1]}))
    transaction(writer.abort_transaction, T0 + 1)
    transaction(None, T0 + 2, T0 + 3)
    assert (0, None) == stopped.unread()
    writer.commit_transaction()
    await_ended(stopped.kafka, orders, partitions=2)
    assert (3, T0 + 2) == stopped.unread()
    stopped.admin.trim(orders, 0, before=5)
    assert (6, T0 + 3) == stopped.unread()
    stopped.admin.trim(orders, 0, before=7)
    assert (6, None, "6 records") == ((lag := stopped.lag()).offsets, lag.seconds, lag.text)
    assert "deleted" in lag.error


def test_a_query_on_spark_is_measured_by_its_reports_and_one_without_topics_is_unknown(stopped):
    stopped.deploy_on_spark(both=(stopped.orders, stopped.payments), files=())
    stopped.send(stopped.orders, T0)
    stopped.send(stopped.orders, T0 - 1, partition=1)
    stopped.send(stopped.payments, T0, round(time.time() * 1000) + 600_000)
    assert [(4, T0 - 1), (None, None)] == [(each.offsets, each.oldest_unread_ms) for each in stopped.lag().queries]
    backlogs = BacklogReader(stopped.admin.config).backlogs(stopped.registry.pipeline(stopped.name), {})
    assert [(4, True), (None, False)] == [(each.offsets, each.is_measurable) for each in backlogs.values()]
    # The record that is left has a time in the future.
    stopped.registry.add_batch(batch_row(stopped.name, "both", 0, offsets={"0": [0, 1], "1": [0, 1], "1:0": [0, 1]}))
    assert (1, 0.0, "") == ((lag := stopped.lag()).offsets, lag.seconds, lag.error)
    stopped.has_read("both", at=1, offsets={stopped.orders: {"0": 1, "1": 1}, stopped.payments: {"0": 2}})
    assert ["unknown", "caught up", "unknown"] == [each.text for each in (stopped.lag(), *stopped.lag().queries)]


def test_assigned_partitions_and_all_topics_of_a_pattern_are_measured(stopped):
    orders = stopped.orders
    stopped.deploy_queries(
        stopped.name,
        on_spark("assigned", ("assign", json.dumps({orders: [1]}))),
        on_spark("matched", ("subscribepattern", f"{stopped.name}-.*")),
        on_spark("java_only", ("subscribepattern", rf"\Q{orders}\E")),
    )
    stopped.send(orders, T0, T0)
    stopped.send(orders, T0, T0, partition=1)
    stopped.send(stopped.payments, T0)
    for query in ("assigned", "matched", "java_only"):
        stopped.has_read(query, offsets={orders: {"1": 1}})
    assert [1, 4, 3] == [each.offsets for each in stopped.lag().queries]


def test_sparks_own_figure_never_shows_a_silent_query_as_caught_up(stopped):
    stopped.deploy_queries(stopped.name, on_spark("foreign", ("other", "")))
    for at, behind, expected in [(time.time() + 600, 0, 0), (1, 0, None), (1, 7, 7)]:
        stopped.has_read("foreign", at=at, behind=behind)
        assert expected == stopped.lag().offsets


def test_a_table_of_another_pipeline_gives_its_reader_a_lag_checks_and_a_parent(stopped, monkeypatch):
    name, registry = stopped.name, stopped.registry
    stopped.deploy_queries("ingest", on_spark("bronze", outputs=("s3://lake/raw",)))
    stopped.deploy_queries(
        name, on_spark("silver", ("table", "s3://lake/raw/day=*")), on_spark("apart", ("table", "s3://lake"))
    )
    for batch, rows in enumerate((1, 20, 300)):
        registry.add_batch(batch_row("ingest", "bronze", batch, records=rows, finished_at=100.0 + batch))
    assert stopped.lag().offsets is None
    stopped.has_read("silver", read_until=100.5)
    assert [(320, 101_000), (None, None)] == [(each.offsets, each.oldest_unread_ms) for each in stopped.lag().queries]

    for query, lag in (("silver", 320), ("apart", None)):
        found = {each.check: each for each in table_findings(stopped.settings, registry, name, query)}
        assert dict.fromkeys(("fresh", "lag", "driver")) == {check: each.error for check, each in found.items()}
        assert lag == found["lag"].value
    graph = build_definitions(stopped.settings).resolve_asset_graph()
    nodes = {node.key.path[-1]: node for node in graph.asset_nodes}
    assert {"ingest/bronze", f"{name}/job"} == {key.to_user_string() for key in nodes["silver"].parent_keys}
    assert {f"{name}/job"} == {key.to_user_string() for key in nodes["apart"].parent_keys}
    assert {"fresh", "lag", "driver"} <= {key.name for key in nodes["silver"].check_keys}

    monkeypatch.setattr("ops.cli.status.settings_of_here", lambda: stopped.settings)
    shown = " ".join(CliRunner().invoke(app, ["status", name], env={"COLUMNS": "400"}).output.split())
    assert "(about 320 records)" in shown and f"{name}.apart is unknown: no deployed query" in shown
    assert "Input may wait at ingest.bronze, which is stopped." in shown
    listed = json.loads(CliRunner().invoke(app, ["status", "ingest", "--json"]).stdout)["pipelines"]
    assert ["ingest"] == [each["pipeline"] for each in listed]
    misspelled = CliRunner().invoke(app, ["status", "injest"])
    assert 1 == misspelled.exit_code and "ingest" in misspelled.output


def test_the_lag_is_unknown_while_kafka_does_not_answer(stopped, monkeypatch):
    stopped.deploy_on_spark(copy=(stopped.orders,))
    stopped.registry.add_batch(batch_row(stopped.name, "copy", 0, late_records=3))
    monkeypatch.setattr(lag_module, "MEASURE_S_MAX", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        stopped.settings = stopped.settings.model_copy(update={"bootstrap_servers": address})
        lag = stopped.lag()
    assert (None, None, True, "unknown", 3) == (lag.offsets, lag.seconds, lag.is_kafka_down, lag.text, lag.late_records)
