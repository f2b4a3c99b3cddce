"""What the progress reports of a query on Spark say about its position."""

import json
import queue
from contextlib import closing
from types import SimpleNamespace

import pytest

from pipelines.config.settings import Settings
from pipelines.driver.metrics import DriverMetrics
from pipelines.metastore.positions import read_positions
from pipelines.metastore.registry import BatchRow, PipelineDefinition, Registry
from pipelines.reads.backlog import with_report
from pipelines.script_runtime.queries.lags import SparkLags
from pipelines.scripts.deployment.definition import SPARK, QueryRecord

ROW = PipelineDefinition("p", "", [], [], 1.0)
FILES = {"description": "FileStreamSource[file:/raw]"}
IDLE, REPEATED, BATCH = ["latestOffset"], ["addBatch"], ["latestOffset", "walCommit", "addBatch"]


@pytest.fixture
def registry(tmp_path):
    with closing(Registry(Settings(home=tmp_path).metastore)) as opened:
        yield opened


def driver_after(registry, kind, second, steps, source=FILES, fresh_at_ms=0):
    progress = {"timestamp": f"1970-01-01T00:00:{second}Z", "durationMs": dict.fromkeys(steps, 0), "sources": [source]}
    record = QueryRecord("q", SPARK, "", "", "", "", "", sources=((kind, "file:///raw"),), fresh_at_ms=fresh_at_ms)
    lags = SparkLags(ROW, registry, Settings())
    lags.add(
        SimpleNamespace(record=record, isActive=False, lastProgress=SimpleNamespace(json=json.dumps(progress))), None
    )
    return lags


@pytest.mark.parametrize(
    ("kind", "steps", "read_until"),
    [("table", BATCH, 20), ("table", REPEATED, 10), ("limited table", BATCH, None), ("limited table", IDLE, 20)],
)
def test_only_a_trigger_that_took_all_input_has_read_a_table_up_to_its_start(registry, kind, steps, read_until):
    driver_after(registry, kind, 10, IDLE).record("q")
    driver_after(registry, kind, 20, steps).record("q")
    assert read_until == read_positions(registry.engine, ROW)["q"].read_until


def test_a_query_that_has_ended_keeps_its_position_and_has_no_metric(registry, monkeypatch):
    monkeypatch.setattr("pipelines.script_runtime.queries.lags.GATHER_EVERY_S", 0.01)
    kafka = {"description": "KafkaV2[Subscribe[t]]", "endOffset": {"t": {"0": 3}}, "latestOffset": {"t": {"0": 10}}}
    lags, published = driver_after(registry, "other", 10, BATCH, kafka), queue.Queue()
    lags.start(lambda *both: published.put(both))
    assert ("q", {}) == published.get(timeout=60)
    lags.close(60)
    position = read_positions(registry.engine, ROW)["q"]
    assert ({"t": {"0": 3}}, 7) == (position.offsets, position.behind)
    assert {} == read_positions(registry.engine, PipelineDefinition("p", "", [], [], 2.0))


def test_a_fresh_query_has_read_nothing_although_the_old_one_ran_during_the_deploy(registry):
    def read_up_to(offset):
        return {"description": "KafkaV2[Subscribe[t]]", "endOffset": {"t": {"0": offset}}, "latestOffset": None}

    def offsets():
        old_report = BatchRow(finished_at=21.0, offsets={"0": [0, 9]})
        return with_report(read_positions(registry.engine, ROW)["q"], fresh, old_report).offsets

    fresh = QueryRecord("q", SPARK, "", "", "", "", "", topics=("t",), fresh_at_ms=10_000)
    driver_after(registry, "other", 20, BATCH, read_up_to(9)).record("q")
    lags = driver_after(registry, "other", 30, BATCH, read_up_to(2), fresh.fresh_at_ms)
    assert {} == offsets()
    assert lags.awaits_fresh_start(fresh)
    lags.record("q")
    assert {"t": {"0": 2}} == offsets()
    assert not SparkLags(ROW, registry, Settings()).awaits_fresh_start(fresh)


def test_a_lag_that_becomes_unknown_loses_its_series(tmp_path):
    metrics = DriverMetrics("p", Settings(home=tmp_path, metrics=False), None, [], str)
    for query, lags in (("a", {"t-0": 1}), ("b", {"t-0": 2}), ("a", {})):
        metrics.set_lags(query, lags)
    labels = [{"pipeline": "p", "query": query, "partition": "t-0"} for query in "ab"]
    assert [None, 2] == [metrics.registry.get_sample_value("rollforward_source_lag_records", each) for each in labels]
