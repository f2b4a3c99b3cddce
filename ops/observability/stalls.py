"""Joins a driver's facts about its queries with their waiting input, which is measured from outside."""

import math
import time
from collections.abc import Sequence
from typing import NamedTuple

from ops.observability.lag import PipelineLag
from pipelines.config.settings import Settings
from pipelines.metastore.cron import next_tick_ms
from pipelines.metastore.progress import Condition, QueryProgress, judge, progress_of
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import DriverRow, PipelineDefinition, Registry
from pipelines.metastore.validate import DESIRED

# How long after its tick a scheduled script may take to get a driver.
_TICK_LATE_S = 300.0


class JudgedQuery(NamedTuple):
    """A query's facts, and the verdict on them."""

    facts: QueryProgress
    condition: Condition


def query_facts(settings: Settings, row: PipelineDefinition, driver: DriverRow | None) -> dict[str, QueryProgress]:
    """The facts by query. Of an engine's query that no driver reports, only the deployed interval is known."""
    # Loading Dagster's definitions must not load Kafka's library.
    from pipelines.metastore.deploy import deployed_stages

    found = {facts.query: facts for facts in progress_of(driver)}
    for stage in (each.stage for each in deployed_stages(row)):
        # A query's first stage starts its triggers.
        interval_s = max(stage.interval_s or 0.0, settings.batch_interval_s or 0.0)
        found.setdefault(stage.query, QueryProgress(stage.query, interval_s))
    return found


def judged_queries(
    settings: Settings, registry: Registry, row: PipelineDefinition, driver: DriverRow, lag: PipelineLag
) -> list[JudgedQuery]:
    """The verdict on each query of a running driver. The time before the driver's start does not count."""
    waiting = {query.query: query.seconds for query in lag.queries if query.seconds}
    if not waiting:
        return [JudgedQuery(facts, judge(facts)) for facts in progress_of(driver)]
    finished_at = {batch.query: batch.finished_at for batch in registry.newest_batches(row.name)}
    judged = []
    for query, facts in query_facts(settings, row, driver).items():
        since_batch_s = time.time() - max(driver.started_at, finished_at.get(query, 0.0))
        judged.append(JudgedQuery(facts, judge(facts, min(since_batch_s, waiting.get(query, 0.0)))))
    return judged


def overdue_queries(
    settings: Settings,
    registry: Registry,
    row: PipelineDefinition,
    driver: DriverRow | None,
    lag: PipelineLag,
    queries: Sequence[JudgedQuery],
) -> set[str]:
    """The queries whose input has waited for too long. That of a scheduled script counts from its live `driver`'s start.

    A record's timestamp may be its event's, so a query must also have more unread than it has lately processed in that time.
    """
    now, intervals = time.time(), {facts.query: facts.interval_s for facts, _ in queries}
    running_s = math.inf if row.start_schedule is None else 0.0 if driver is None else now - driver.started_at
    found = set()
    for each in lag.queries:
        limit_s = settings.check_output_age_s_max + intervals.get(each.query, 0.0)
        if min(each.seconds or 0.0, running_s) > limit_s:
            batches = registry.last_batches(row.name, each.query) if driver else []
            if (each.offsets or 0) > sum(batch.records for batch in batches if batch.finished_at > now - limit_s):
                found.add(each.query)
    return found


def has_missed_tick(registry: Registry, row: PipelineDefinition, driver: DriverRow | None) -> bool:
    """Whether a script's schedule should have started it since it got that, and since its last driver ended."""
    assert row.start_schedule is not None
    with registry.engine.connect() as connection:
        since = max(Snapshot(connection).written_at(DESIRED, row.name), 0.0 if driver is None else driver.heartbeat_at)
    tick_ms = next_tick_ms(row.start_schedule["cron"], row.start_schedule["timezone"], round(since * 1000))
    return time.time() > tick_ms / 1000 + _TICK_LATE_S
