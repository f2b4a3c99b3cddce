"""The performance goals, each a bound on one metric in `docs/reference/benchmarks.json`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import geometric_mean

from tests.benchmarks.report import OURS, Row
from tests.benchmarks.workloads import DEFAULT


@dataclass(frozen=True)
class Goal:
    """A bound on the row's `value` or `ratio_ours_to_this` (`field`): inclusive, and a lower bound if `at_least`.

    `needs` names another metric of the same workload and system, and the minimum at which the result is meaningful.
    """

    text: str
    workload: str
    system: str
    metric: str
    field: str
    bound: float
    at_least: bool
    needs: tuple[str, float] | None = None

    def found(self, rows: Sequence[Row]) -> float | None:
        """The measured value, or None if it is missing or `needs` is not met."""
        if self.needs is not None:
            metric, least = self.needs
            there = self._row(rows, metric)
            if there is None or there["value"] < least:
                return None
        row = self._row(rows, self.metric)
        return None if row is None else row.get(self.field)

    def rounds(self, rows: Sequence[Row]) -> int:
        """The number of rounds that the value is the median of."""
        row = self._row(rows, self.metric)
        return 0 if row is None else len(row.get("rounds", ()))

    def _row(self, rows: Sequence[Row], metric: str) -> Row | None:
        wanted = (self.workload, self.system, metric)
        return next((row for row in rows if wanted == (row["workload"], row["system"], row["metric"])), None)

    def met(self, found: float) -> bool:
        """Whether the value is within the bound."""
        return found >= self.bound if self.at_least else found <= self.bound


def peer_ratio(rows: Sequence[Row], workload: str) -> float | None:
    """Our steady rate divided by that of the faster variant of Kafka Streams."""
    of_peer = (row for row in rows if row["workload"] == workload and row["system"].startswith("kafka-streams"))
    ratios = [row["ratio_ours_to_this"] for row in of_peer if row["metric"] == "records_per_s"]
    return min(filter(None, ratios), default=None)


@dataclass(frozen=True)
class AgainstPeer:
    """A lower bound on a summary of `peer_ratio` over several workloads."""

    text: str
    workloads: tuple[str, ...]
    summary: Callable[[list[float]], float]
    bound: float
    at_least = True

    def found(self, rows: Sequence[Row]) -> float | None:
        """The summary, or None unless every workload has been measured."""
        ratios = [ratio for workload in self.workloads if (ratio := peer_ratio(rows, workload))]
        return round(self.summary(ratios), 2) if len(ratios) == len(self.workloads) else None

    def rounds(self, rows: Sequence[Row]) -> int:
        """The fewest rounds behind any of the ratios."""
        return min(len(row["rounds"]) for row in rows if row["workload"] in self.workloads and "rounds" in row)

    def met(self, found: float) -> bool:
        """Whether the value is within the bound."""
        return found >= self.bound


def below(text: str, workload: str, metric: str, bound: float, needs: tuple[str, float] | None = None) -> Goal:
    """An upper bound on one of our metrics."""
    return Goal(text, workload, OURS, metric, "value", bound, at_least=False, needs=needs)


def sooner(
    text: str, workload: str, system: str, metric: str, times: float, needs: tuple[str, float] | None = None
) -> Goal:
    """A goal that we are `times` as fast as another system."""
    bound = round(1 / times, 3)
    return Goal(text, workload, system, metric, "ratio_ours_to_this", bound, at_least=False, needs=needs)


def recovered(keys: int) -> tuple[Goal, ...]:
    """The goals for restoring `keys` keys to an empty disk."""
    size, folder, s3 = f"{keys // 1_000_000} M keys", *(f"recover-empty-disk-{keys}-{at}" for at in ("local", "s3"))
    return (
        sooner(f"restore time ÷ Kafka Streams', {size}, folder", folder, "kafka-streams", "seconds", 10),
        sooner(f"restore time ÷ full replay, {size}, folder", folder, "full-replay", "seconds", 3),
        sooner(f"restore time ÷ Kafka Streams', {size}, S3", s3, "kafka-streams", "seconds", 4),
        sooner(f"restore time ÷ full replay, {size}, S3", s3, "full-replay", "seconds", 3),
        below(f"upload after 1% of {size} changed (% of the store)", folder, "uploaded_percent", 10),
        below(f"throughput loss during a snapshot, {size} (%)", folder, "loss_percent", 5),
    )


_LARGE = ("state_keys", 10_000_000)
GOALS = (
    AgainstPeer("steady rate ÷ Kafka Streams', lowest of the workloads", DEFAULT, min, 1.0),
    AgainstPeer("steady rate ÷ Kafka Streams', geometric mean", DEFAULT, geometric_mean, 1.5),
    AgainstPeer("steady rate ÷ Kafka Streams', flat integers", ("key-totals-10000",), min, 2.0),
    Goal(
        "steady rate ÷ the rate with half of the CPU taken",
        "tumbling",
        "rollforward-half-cpu",
        "records_per_s",
        "ratio_ours_to_this",
        3,
        at_least=False,
    ),
    below("memory with 100,000 keys (MiB)", "key-totals-100000", "memory_mb", 3_072),
    below("latency, median (ms)", "latency", "p50_ms", 700),
    below("latency, 99th percentile (ms)", "latency", "p99_ms", 2_000),
    below("duration of a batch without results (ms)", "nothing-to-do", "batch_ms", 50),
    below("CPU when idle (% of one core)", "idle", "cpu_percent_of_a_core", 2),
    below("records written when idle", "idle", "records_written", 0),
    below("driver restart to first result (s)", "restart", "driver_first_s", 10, _LARGE),
    sooner("driver restart time ÷ Kafka Streams'", "restart", "kafka-streams", "driver_first_s", 1, _LARGE),
    below("state recovery in a driver restart (s)", "restart", "driver_recovery_s", 1, _LARGE),
    below("store server kill to first result (s)", "restart", "server_first_s", 2, _LARGE),
    *recovered(1_000_000),
    *recovered(10_000_000),
    # 15 MB is about 1% of the processes' memory. Less than that per hour counts as flat.
    below("memory growth in the soak test (MB per hour)", "soak", "growth_mb_per_hour", 15, ("minutes", 30)),
)
