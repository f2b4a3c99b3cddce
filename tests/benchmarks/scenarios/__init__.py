"""Measurements other than throughput, each a named workload."""

from collections.abc import Callable

from tests.benchmarks import orders
from tests.benchmarks.remote import with_s3
from tests.benchmarks.scenarios import connections, idle, lakehouse, large_state, latency, light, nothing, restart, soak
from tests.benchmarks.scenarios.base import Options, Scenario

_OURS = ("rollforward",)
_BOTH = ("rollforward", "kafka-streams")
_SCRIPTS = ("rollforward-script", "spark")


def _large_state(name: str, keys: Callable[[Options], int]) -> Scenario:
    return Scenario(
        name,
        "a count and 128 random characters for each random key",
        ("rollforward-script", "spark-s3"),
        large_state.UNITS,
        lambda system, options: large_state.measure(system, keys(options)),
        keys=keys,
        workload=large_state.WORKLOAD,
        fill=large_state.fill,
        servers=with_s3,
    )


SCENARIOS: dict[str, Scenario] = {
    scenario.name: scenario
    for scenario in (
        Scenario(
            "latency",
            "time from input to visible result",
            (*_BOTH, *_SCRIPTS),
            latency.UNITS,
            latency.measure,
            interval_s=latency.INTERVAL_S,
        ),
        Scenario(
            "nothing-to-do",
            "a batch whose records are all filtered out",
            _OURS,
            nothing.UNITS,
            nothing.measure,
            keys=lambda options: 1,
            workload=nothing.WORKLOAD,
        ),
        Scenario("light", "many SQL pipelines on one machine", _OURS, light.UNITS, light.measure),
        Scenario("idle", "a system without input", _BOTH, idle.UNITS, idle.measure),
        Scenario(
            "connections",
            "a light pipeline's connections to three brokers",
            _OURS,
            connections.UNITS,
            connections.measure,
            servers=connections.as_three,
        ),
        Scenario(
            "restart",
            "time from kill -9 to new committed results",
            (*_OURS, "kafka-streams-transactional"),
            restart.UNITS,
            restart.measure,
            keys=lambda options: options.state_keys,
            spark_conf=restart.SPARK_CONF,
        ),
        _large_state("large-state-tenth", lambda options: options.state_keys // 10),
        _large_state("large-state", lambda options: options.state_keys),
        Scenario(
            "lakehouse",
            "Kafka to bronze, silver and gold in Delta",
            (*_SCRIPTS, "spark-tuned"),
            lakehouse.UNITS,
            lakehouse.measure,
            keys=lakehouse.backlog,
            workload=lakehouse.WORKLOAD,
            seconds=lakehouse.SECONDS,
            fill=orders.ORDERS.fill,
        ),
        Scenario("soak", "memory under steady input", ("rollforward-script",), soak.UNITS, soak.measure),
    )
}

__all__ = ["SCENARIOS", "Options", "Scenario"]
