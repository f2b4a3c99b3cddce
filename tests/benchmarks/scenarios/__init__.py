"""Measurements other than throughput, each a named workload."""

from tests.benchmarks.scenarios import idle, latency, nothing, restart, soak
from tests.benchmarks.scenarios.base import Options, Scenario

_OURS = ("rollforward",)
_BOTH = ("rollforward", "kafka-streams")
_SCRIPTS = ("rollforward-script", "spark")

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
        Scenario("idle", "a system without input", _BOTH, idle.UNITS, idle.measure),
        Scenario(
            "restart",
            "time from kill -9 to new committed results",
            (*_BOTH, *_SCRIPTS),
            restart.UNITS,
            restart.measure,
            keys=lambda options: options.state_keys,
            spark_conf=restart.SPARK_CONF,
        ),
        Scenario("soak", "memory under steady input", ("rollforward-script",), soak.UNITS, soak.measure),
    )
}

__all__ = ["SCENARIOS", "Options", "Scenario"]
