"""A driver's counters."""

from types import SimpleNamespace

from pipelines.config.settings import Settings
from pipelines.driver.metrics import DriverMetrics


def test_the_stall_time_goes_on_when_a_task_is_busy_or_reopened(tmp_path):
    server = SimpleNamespace(number=0, answers=True, restored={})
    servers = SimpleNamespace(observe=lambda: [server], standbys=list)
    metrics = DriverMetrics("p", Settings(home=tmp_path, metrics=False), servers, [], lambda: "running")
    labels, found = {"pipeline": "p", "query": "q", "task": "q-0"}, []
    for totals in ({"stall_s": 0}, {"stall_s": 3}, {}, {"stall_s": 4}, {"stall_s": 1}):
        server.tasks = [{"task": "q-0", "state": "running", "batch": 1, **totals}]
        metrics.gather()
        found.append(metrics.registry.get_sample_value("rollforward_store_stall_seconds_total", labels))
    assert [0, 3, 3, 4, 5] == found


def test_a_query_without_a_batch_has_zero_dead_letters(tmp_path):
    servers = SimpleNamespace(observe=list, standbys=list)
    on_engine = SimpleNamespace(name="engine", epoch=1, is_recomputing=False, lags=dict)
    metrics = DriverMetrics("p", Settings(home=tmp_path, metrics=False), servers, [on_engine], lambda: "running")
    metrics.gather()
    metrics.set_lags("spark", {})
    for query in ("engine", "spark"):
        labels = {"pipeline": "p", "query": query}
        assert 0 == metrics.registry.get_sample_value("rollforward_dead_letter_records_total", labels)
