"""What scheduled backfills of scripts remember and show. Nothing here needs Spark or Kafka."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from ops.dagster.catalogue import pipeline_assets
from ops.dagster.deployed import Deployed
from pipelines.backfill import first_offsets
from pipelines.metastore.function_calls import Calls
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import Registry
from pipelines.metastore.schedules import parse_schedule
from pipelines.scripts.deployment.definition import QueryRecord, Script

RECORD = QueryRecord("q", "spark", "", "", "foreachBatch save", "per-write", "", ("orders",))


@pytest.mark.parametrize("hours_max", [5, 1000])
def test_no_record_of_a_range_precedes_its_start(monkeypatch, hours_max):
    monkeypatch.setattr(first_offsets, "_HOURS_MAX", hours_max)
    chance, offsets = np.random.default_rng(7), np.arange(300)
    seconds = (offsets // 10 - chance.integers(0, 3, 300)) * 3600 + chance.choice([0, 1, 3599], 300)
    seconds[:2] = 253_402_300_799, -(2**40)
    index = first_offsets.FirstOffsets()
    for some in np.array_split(offsets, 7):
        index.add(0, some, seconds[some])
    index.ends = {0: 300, 1: 9}
    for hour in range(-3, 33):
        first = offsets[seconds // 3600 == hour].min(initial=300)
        starts = index.starts(range(hour * 3600, (hour + 1) * 3600))
        assert starts == {0: first, 1: 9} if hours_max > 5 else starts[0] <= first


def test_only_a_backfill_that_failed_after_a_call_needs_a_repair(tmp_path):
    with closing(Registry(f"sqlite:///{tmp_path}/metastore.db")) as registry:
        rows = Recomputes(registry.engine)
        rejected, begun = (rows.ask("p", "q", from_ms=start, to_ms=9, dry_run=False) for start in (1, 2))
        rows.take(rows.get(begun))
        assert [rows.sending(begun, count) for count in (0, 5, 0, 5, 10)] == [True, True, False, False, True]
        for request in (rejected, begun):
            rows.failed(request, "error")
        assert [rows.unfinished_from("p", query, since=0) for query in "qr"] == [2, None]
        rows.forget_unfinished("p", "q")
        assert rows.unfinished_from("p", "q", since=0) is None


def test_an_append_of_a_live_call_rules_out_the_function():
    writes = (("jdbc", "staging", "idempotent", ""), ("org.apache.spark.sql.cassandra", "t", "at-least-once", ""))
    assert not Calls.of({"writes": writes}).unsafe
    assert "appends to audit" == Calls.of({"writes": (*writes, ("jdbc", "audit", "exactly-once", ""))}).unsafe


def test_a_plain_append_is_told_from_a_write_that_creates_its_target_whatever_their_reasons_say():
    record = {"writes": [("delta", "/t", "at-least-once", "any words")]}
    assert ("", "appends to /t") == (Calls.of(record).unsafe, Calls.of({**record, "plain_appends": ["/t"]}).unsafe)


def test_a_query_is_scheduled_or_says_why_not():
    plans = {
        "called": {"method": "function"},
        "stored": {"method": "destination", "destination": "again"},
        "neither": {"method": "destination", "reason": "it appends to Kafka"},
    }
    queries = tuple(replace(RECORD, name=name, backfill=plan) for name, plan in plans.items())
    pipeline = Deployed("p", "", 1.0, (("orders", "orders"),), (), script=Script("job.py", "code", queries=queries))
    scheduled = parse_schedule("@hourly", "1h").select(pipeline.backfills.values())
    assert [plan.name for plan in scheduled] == ["called", "stored"]
    (excluded,) = (spec for spec in pipeline_assets([pipeline]) if "No backfill" in spec.description)
    assert excluded.key.path == ["p", "neither"]
    assert "it appends to Kafka" in excluded.description.splitlines()[-1]
