"""A real driver exports every documented metric, with correct values, until it is stopped."""

import json
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from rich.console import Console

from ops.cli.top import render
from ops.drivers import control
from ops.observability.health import table_findings
from ops.observability.top import collect
from pipelines.metastore.deploy import deployed_stages
from pipelines.metrics.catalogue import LAG_OFFSETS, LAG_SECONDS, METRICS, RECOVERY_DONE, WATERMARK
from pipelines.metrics.endpoint import targets_folder
from tests.support.crash.fixtures import DRIVERS, Start, deploy, feed
from tests.support.feed import Feed
from tests.support.pipeline import PipelineUnderTest

__all__ = ["deploy", "feed"]
Figures = dict[str, dict[tuple[str, ...], float]]


def scrape(pipeline: PipelineUnderTest) -> Figures:
    """Values by sample name and labels, those of `pipeline` left out as all have it."""
    status = control.status(pipeline.registry, pipeline.name)
    assert status.metrics_url is not None
    with urllib.request.urlopen(status.metrics_url, timeout=30) as answer:
        families = list(text_string_to_metric_families(answer.read().decode()))
    found: Figures = {}
    for family in families:
        for sample in family.samples:
            assert pipeline.name == sample.labels["pipeline"]
            labels = tuple(value for name, value in sample.labels.items() if name != "pipeline")
            found.setdefault(sample.name, {})[labels] = sample.value
    return found


def checked(pipeline: PipelineUnderTest, *, lag: int = 0) -> dict[str, bool]:
    """Which checks of the table pass, with this bound for its lag."""
    settings = pipeline.settings.model_copy(update={"check_lag_records_max": lag})
    [deployed] = deployed_stages(pipeline.registry.pipeline(pipeline.name))
    found = table_findings(settings, pipeline.registry, pipeline.name, deployed.query.name)
    return {finding.check: finding.passed for finding in found}


def target(pipeline: PipelineUnderTest) -> Path:
    return targets_folder(pipeline.settings.home) / f"{pipeline.name}.json"


@pytest.mark.timeout(300)
def test_a_driver_is_a_scrape_target_as_long_as_it_should_be_running(
    deploy: Start, feed: Feed, record_property: Callable[[str, object], None]
) -> None:
    pipeline = deploy(**DRIVERS, tasks=2, store_servers=2)
    feed.send(2_000)
    pipeline.start()
    pipeline.await_("input processed", pipeline.caught_up(feed.sent))
    found: dict[str, dict[tuple[str, ...], float]] = {}

    def gathered() -> bool:
        """Whether the driver has gathered metrics after the batch, with both servers responding in time."""
        found.clear()
        found.update(scrape(pipeline))
        lags = {partition: lag for (partition, *_), lag in found.get("rollforward_source_lag_records", {}).items()}
        return (
            lags == {"0": 0.0, "1": 0.0, "2": 0.0, "3": 0.0}
            and {1.0} == set(found.get("rollforward_store_server_up", {}).values())
            # Lag drops to 0 when the batch is planned, but keys only appear when it is committed.
            and [True, True] == [keys > 0 for keys in found.get("rollforward_store_keys", {}).values()]
            and found["rollforward_driver_state"][("running",)] == 1
        )

    pipeline.await_("figures gathered after the batch", gathered)
    # Only the API exports the first two, and a query without windows has no watermark.
    expected = {m.name for m in METRICS if m not in (LAG_OFFSETS, LAG_SECONDS, WATERMARK)}
    missing = expected - {name.removesuffix("_bucket") for name in found}
    # No snapshot was due, there is no standby, and a recovery of nothing reports no progress.
    assert {name for name in missing if "snapshot" not in name and "standby_lag" not in name} <= {RECOVERY_DONE.name}
    batches = pipeline.registry.batches(pipeline=pipeline.name)
    query = batches[0].query
    for name, counted in {
        "rollforward_records_total": sum(batch.records for batch in batches),
        "rollforward_dead_letter_records_total": sum(batch.dead_letters for batch in batches),
        "rollforward_changed_keys_total": sum(batch.changed_keys for batch in batches),
        "rollforward_batches_total": len(batches),
        "rollforward_batch_seconds_count": len(batches),
        "rollforward_newest_batch": batches[-1].batch,
    }.items():
        assert {(query,): counted} == found[name], name
    assert 2_000 == found["rollforward_records_total"][(query,)]
    assert {1.0} == set(found["rollforward_task_running"].values())
    assert 2 == sum(found["rollforward_recoveries_total"].values())
    memory = found["rollforward_store_memory_bytes"]
    parts = {"memtables", "block_cache", "table_readers", "entry_cache", "file_cache_index"}
    assert {(part, "totals", f"totals-{task}") for task in (0, 1) for part in parts} == memory.keys()
    # The thousand keys are in the memtables and in the entry cache in front of RocksDB.
    assert all(
        memory[part, "totals", f"totals-{task}"] > 10_000 for task in (0, 1) for part in ("memtables", "entry_cache")
    )
    assert found["rollforward_state_disk_free_bytes"][()] > 0 and found["rollforward_driver_memory_bytes"][()] > 1e8

    # What users see: `top` and the checks.
    [line] = collect(pipeline.registry, [pipeline.name])
    assert ("running", 2, "") == (line.state, line.servers, line.trouble)
    [shown] = line.queries
    assert ("totals", 0, batches[-1].batch) == (shown.query, shown.lag, shown.batch)
    assert [("totals-0", True), ("totals-1", True)] == [(task.task, task.open) for task in shown.tasks]
    assert sum(task.keys for task in shown.tasks) == sum(found["rollforward_store_keys"].values())
    console = Console(width=200, record=True)
    console.print(render([line]))
    assert "totals-1" in console.export_text()
    checks = checked(pipeline)
    assert {"fresh", "lag", "driver", "snapshot_age", "recovery_time"} == {
        name for name, passed in checks.items() if passed
    }
    assert {"dead_letters"} == {name for name, passed in checks.items() if not passed}

    # A dead driver stays a target, its successor has the same address, and a graceful stop raises no alert.
    address = json.loads(target(pipeline).read_text())
    pipeline.kill_driver()
    feed.send(2_000)
    assert {"driver", "dead_letters", "lag"} == {n for n, passed in checked(pipeline, lag=1_999).items() if not passed}
    assert address == json.loads(target(pipeline).read_text())
    pipeline.start()
    pipeline.await_running()
    assert json.loads(target(pipeline).read_text()) != address
    assert 0 == pipeline.stop()
    assert not target(pipeline).exists()
