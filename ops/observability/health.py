"""Measures the health of a pipeline's tables from its verdict, the registry and the snapshots.

The results are only displayed, by Dagster's asset checks. No automatic action depends on them.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from ops.actions.handled_letters import handled_letters
from ops.actions.snapshots import repositories
from ops.drivers import control
from ops.drivers.recovery_status import estimate_text, estimated_s, is_too_slow
from ops.observability.report_text import cause_line
from ops.observability.states import Health
from ops.observability.verdict import Verdict, verdicts
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedStage, deployed_chains
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.registry import RUNNING, PipelineDefinition, Registry
from pipelines.reads.dead_letters import COUNTED_OFFSETS, read_letters
from statestore.config import TaskSpec
from statestore.errors import RollforwardError, Unavailable
from statestore.kafka.reader import StableReader
from statestore.log.batch_log import BatchesLog
from statestore.snapshots.manifest import Manifest

DAY_S = 86_400.0


@dataclass(frozen=True)
class Finding:
    """The result of one check of one table. `value` is the number to plot, and `text` describes it.

    A check that could not run counts as failed, and has an `error` instead of a value.
    """

    check: str
    passed: bool
    text: str
    value: float | None
    error: Exception | None = None


def verdict_findings(settings: Settings, verdict: Verdict, query: str) -> list[Finding]:
    """The checks of a query that say whether its tables are current."""
    return [_fresh(verdict, query), _lag(settings, verdict, query), _driver(verdict)]


def store_findings(settings: Settings, registry: Registry, pipeline: str, query: str) -> list[Finding]:
    """The checks that only a query on the engine has. An error in one does not stop the others."""
    row = registry.pipeline(pipeline)
    if query not in deployed_chains(row):
        return []
    return [
        _guarded(lambda: _snapshots(settings, registry, row, query, desired=row.desired == RUNNING), "snapshot_age"),
        _guarded(lambda: _recovery_time(settings, registry, pipeline), "recovery_time"),
        _guarded(lambda: _dead_letters(settings, registry, pipeline, query), "dead_letters"),
    ]


def table_findings(settings: Settings, registry: Registry, pipeline: str, query: str) -> list[Finding]:
    """All checks of a query. Raises if the pipeline is not deployed."""
    of_stores = store_findings(settings, registry, pipeline, query)
    return [*verdict_findings(settings, verdicts(settings, registry, [pipeline])[pipeline], query), *of_stores]


def _guarded(look: Callable[[], Finding], check: str) -> Finding:
    """The finding of `look`, or a failed one if it raises anything."""
    try:
        return look()
    except Exception as error:
        return _not_run(check, error)


def _not_run(check: str, error: Exception) -> Finding:
    return Finding(check, False, f"the check could not run: {error}", None, error)


def _fresh(verdict: Verdict, query: str) -> Finding:
    """Its text has no count and no age, which would soon be wrong."""
    delays = [each for each in (verdict.own_delays.get(query), verdict.delays.get(query)) if each is not None]
    if causes := [each.text for each in delays if each.needs_attention]:
        return Finding("fresh", False, " ".join(causes), delays[-1].seconds)
    lag = verdict.lag_of(query)
    if lag.offsets is None and lag.is_measurable and lag.error:
        return _not_run("fresh", Unavailable(lag.error))
    if delays or lag.offsets is None:
        unknown = f" of {delays[-1].at}" if delays else ""
        return Finding("fresh", True, f"nothing is known to be wrong, but the lag{unknown} is unknown", None)
    text = "its unread input is within the limits" if lag.offsets else "it has read all its input"
    return Finding("fresh", True, text, lag.seconds)


def _lag(settings: Settings, verdict: Verdict, query: str) -> Finding:
    lag, bound, delay = verdict.lag_of(query), settings.check_lag_records_max, verdict.delays.get(query)
    if lag.offsets is None and lag.is_measurable and lag.error:
        return _not_run("lag", Unavailable(lag.error))
    if lag.offsets is None:
        text = f"the lag is unknown: {lag.error or 'it has not started'}"
    else:
        text = f"{lag.records_text} behind its own sources (limit: {bound})"
    if delay is not None and delay.needs_attention:
        text += f". {delay.public_text}"
    return Finding("lag", (lag.offsets or 0) <= bound, text, None if lag.offsets is None else float(lag.offsets))


def _driver(verdict: Verdict) -> Finding:
    is_failing = verdict.health is Health.FAILING
    return Finding(
        "driver",
        not is_failing,
        cause_line(verdict) if is_failing else f"the pipeline's state is: {verdict.state}",
        None,
    )


def _recovery_time(settings: Settings, registry: Registry, pipeline: str) -> Finding:
    driver = registry.driver(pipeline)
    seconds = estimated_s(driver) if driver is not None and control.is_alive(driver) else None
    if seconds is None:
        return Finding("recovery_time", True, "there is no estimate until the pipeline's stores are running", None)
    wanted_s = settings.recovery_time_s
    passed = not is_too_slow(seconds, wanted_s=wanted_s)
    return Finding("recovery_time", passed, estimate_text(seconds, wanted_s=wanted_s), seconds)


def _snapshots(
    settings: Settings, registry: Registry, row: PipelineDefinition, query: str, *, desired: bool
) -> Finding:
    """Check the snapshot age. As in the metric, a task's age is 0 while its newest snapshot holds all its commits."""
    if settings.snapshot_config() is None:
        return Finding("snapshot_age", True, "snapshots are turned off", 0.0)
    reader = StableReader(settings.kafka_config())
    tasks = [(each, spec) for each in deployed_chains(row)[query] for spec in each.task_specs(settings.states)]
    kept = repositories(row, settings)
    ages: list[float] = []
    without = 0
    for deployed, spec in tasks:
        log = BatchesLog(reader, spec.batches_topic, tasks=spec.tasks)
        position = log.position(spec.number)
        if position is None:
            continue
        snapshot = kept[spec.name].newest_readable()
        without += snapshot is None
        whole = snapshot is not None and snapshot.batch >= position.batch
        ages.append(0.0 if whole else time.time() - _lacking_since(registry, deployed, snapshot, log, spec))
    if not ages:
        return Finding("snapshot_age", True, "no task has committed a batch yet", 0.0)
    age = round(max(ages), 1)
    text = f"{sum(map(bool, ages))} of {len(ages)} tasks have committed batches that are in no snapshot"
    if any(ages):
        text += f", the oldest for {age:.0f} s"
    if without:
        text += f"; {without} have no snapshot yet"
    # A stopped pipeline takes no snapshots, so none is overdue.
    return Finding("snapshot_age", not desired or age <= settings.check_snapshot_age_s_max, text, age)


def _lacking_since(
    registry: Registry, deployed: DeployedStage, snapshot: Manifest | None, log: BatchesLog, spec: TaskSpec
) -> float:
    """The time since which the snapshot has been out of date: when the first batch after it finished, or when it was
    taken if that is later.

    The current time if neither is known. Without a snapshot since a rescale, it is the time of the task's first commit.
    """
    if snapshot is None and deployed.generation:
        return min((each.at_ms / 1000 for each in log.positions(spec.number)), default=time.time())
    behind = registry.first_batch(
        deployed.pipeline, deployed.stage.query, after=-1 if snapshot is None else snapshot.batch
    )
    times = [] if snapshot is None else [snapshot.taken_at_ms / 1000]
    if behind is not None:
        times.append(behind.finished_at)
    return max(times, default=time.time())


def _dead_letters(settings: Settings, registry: Registry, pipeline: str, query: str) -> Finding:
    count = registry.dead_letters(pipeline, query, since=time.time() - DAY_S)
    if count:
        row = registry.pipeline(pipeline)
        is_handled = handled_letters(row, registry)
        # Letters that cannot be read count as not handled.
        with suppress(RollforwardError):
            letters = read_letters(
                row, with_short_timeout(settings).kafka_config(), offsets_max=COUNTED_OFFSETS, cache_home=settings.home
            )
            count -= sum([is_handled(each) for each in letters if each["query"] == query][-count:])
    bound = settings.check_dead_letters_max
    return Finding(
        "dead_letters", count <= bound, f"{count} dead letters in the last 24 hours (limit: {bound})", float(count)
    )
