"""The sensor that keeps the overview, job assets, results and stores up to date.

A change of state is reported by the next tick, and a change of lag within two. An idle pipeline causes no events.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import dagster as dg

from ops.dagster import dead_letters, overview, status
from ops.dagster.deployed import Deployed, displayable_pipelines, opened
from ops.dagster.instance import instance_of
from ops.dagster.lag import newest_batches
from ops.dagster.reported import (
    EVERY_TICK_S,
    AssetEvent,
    CheckResult,
    History,
    InstanceHistory,
    Reported,
    failure_mark,
    materialization,
    sweep,
    without_numbers,
)
from ops.dagster.versions import batch_materializations
from ops.machine.environment import settings_now
from ops.observability.reaches import Reaches
from ops.observability.states import NEVER_STARTED, Health
from ops.observability.verdict import Verdict, verdicts
from pipelines.config.settings import Settings
from pipelines.metastore.registry import Registry

# Between one and two ticks, so that lag is reported by every second one.
LAG_EVERY_S = 6.0
# A rewind's reach comes with the next event, or by itself after this long.
REACH_EVERY_S = 60.0
_REACHES = Reaches()


@dg.sensor(
    name="observe_pipelines",
    minimum_interval_seconds=EVERY_TICK_S,
    default_status=dg.DefaultSensorStatus.RUNNING,
    description="Reports each pipeline's state and lag, and its newest batch on its tables and stores.",
)
def observe_pipelines(context: dg.SensorEvaluationContext) -> dg.SensorResult:
    """One sensor tick: report each pipeline's state, lag and newest batches as asset events."""
    instance = instance_of(context)
    return tick(
        settings_now(), InstanceHistory(instance), context.cursor, partial(status.current_verdicts, instance=instance)
    )


def tick(
    settings: Settings,
    history: History,
    cursor: str | None,
    judge: Callable[[Settings, Registry], Mapping[str, Verdict]] = verdicts,
) -> dg.SensorResult:
    """The events that `history` lacks. `judge` gives the pipelines' verdicts."""
    now = time.time()
    with opened(settings) as registry:
        pipelines = displayable_pipelines(registry)
        batches = newest_batches(registry, pipelines)
        reaches = {deployment: reach.text for deployment, reach in _REACHES.get(settings).items()}
        found = judge(settings, registry)
        keys = [pipeline.outline.keys for pipeline in pipelines]
        assets = [key for k in keys for key in (k.job, *k.tables.values(), *k.stores.values())]
        assets += [key for pipeline in pipelines for key in pipeline.outline.target_keys]
        reported = history.latest([overview.KEY, *assets])
        checks = history.checks(
            [dg.AssetCheckKey(k.job, status.CHECK) for k in keys]
            + [dg.AssetCheckKey(k.dead_letters, dead_letters.CHECK) for k in keys]
        )

        def events_of(pipeline: Deployed) -> Iterator[AssetEvent]:
            verdict = found[pipeline.name]
            job, letters = pipeline.outline.keys.job, pipeline.outline.keys.dead_letters
            check = checks.get(dg.AssetCheckKey(job, status.CHECK))
            reach = reaches.get((pipeline.name, pipeline.deployed_at), "")
            yield from _job_events(pipeline, verdict, reach, reported[job], check, now)
            if pipeline.outline.has_stages and verdict.dead_letters is not None:
                check = checks.get(dg.AssetCheckKey(letters, dead_letters.CHECK))
                yield from _check_events(letters, dead_letters.check_fields(settings, verdict), check)
            before = now - settings.observe_every_s
            yield from batch_materializations(registry, pipeline, batches, reported, reported_before=before)

        jobs = {pipeline.name: pipeline.outline.keys.job for pipeline in pipelines}
        summary = overview.overview_events(found, jobs, reported[overview.KEY], now=now, every_s=LAG_EVERY_S)
        result = sweep(cursor, [pipeline for pipeline in pipelines if pipeline.name in found], events_of)
    return result._replace(asset_events=[*result.asset_events, *summary])


def _job_events(
    pipeline: Deployed, verdict: Verdict, reach: str, last: Reported, check: CheckResult | None, now: float
) -> Iterator[AssetEvent]:
    key = pipeline.outline.keys.job
    event = materialization(pipeline, key, verdict.state.value, status.job_metadata(pipeline, verdict, reach))
    values = {label: entry.value for label, entry in event.metadata.items()}
    differing = {label for label in {*values, *last.values} if values.get(label) != last.values.get(label)}
    changed = bool(differing & {status.STATUS, status.STATE, status.DETAIL, status.ERROR, status.ALSO, status.REVISION})
    # The seconds change at every tick, and their rounded text in `behind` less and less often.
    # The links always differ with the component, which renames their jobs.
    lag_is_due = bool(differing - {status.LAG_SECONDS, status.UNDO, status.REACH}) and now - last.at >= LAG_EVERY_S
    changed |= status.REACH in differing and now - last.at >= REACH_EVERY_S
    if verdict.health is Health.FAILING:
        # Dagster draws every materialization as a success, so only a new cause gets one. The check shows the rest.
        cause = status.STATUS if verdict.failure is None else status.ERROR
        is_same = without_numbers(str(values.get(cause))) == without_numbers(str(last.values.get(cause)))
        changed, lag_is_due = not is_same or bool(differing & {status.REVISION, status.ALSO}), False
    # Dagster hides a check without a run that is stored in the same second as a run's materialization.
    after_run = check is not None and check.in_run
    # Dagster's own "Never materialized" is right for a pipeline that never ran.
    if (changed or lag_is_due or after_run) and (verdict.state != NEVER_STARTED or last.values):
        if verdict.health is Health.FAILING:
            yield failure_mark(event)
        yield event
    yield from _check_events(key, status.running_check(verdict), check)


def _check_events(
    key: dg.AssetKey, fields: dict[str, Any], check: CheckResult | None
) -> Iterator[dg.AssetCheckEvaluation]:
    # Dagster shows a result from a run only until the next materialization, and one without a run until it is replaced.
    if check != CheckResult(fields["description"], in_run=False):
        yield dg.AssetCheckEvaluation(asset_key=key, **fields)
