"""The sensor that evaluates the health and drift checks without runs, and reports the results that have changed.

Those that come from the verdicts are evaluated at every tick. A round of all others begins every `ROUND_S`, and may take several ticks. Each runs in a thread, so one that outlasts
its tick is picked up by the next. One that takes a whole `ROUND_S` fails its checks.
"""

import json
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import asdict, dataclass

import dagster as dg

from ops.dagster import drift, health, markdown
from ops.dagster.checks import Evaluation, without_run
from ops.dagster.deployed import displayable_pipelines, opened
from ops.dagster.instance import instance_of
from ops.dagster.reported import TICK_S_MAX, CheckResult, History, InstanceHistory, is_check_due
from ops.machine.environment import settings_now
from pipelines.config.settings import Settings
from statestore.errors import text_of

CHECKS = (*health.CHECKS, drift.CHECK)
ROUND_S = 300.0
# An unchanged result is reported this often, so that its age shows when the sensor has stopped.
HEARTBEAT_S = 3600.0
_Results = list[dg.AssetCheckEvaluation]
# The start time and the future of each evaluation that has outlasted its tick, by name.
_pending: dict[str, tuple[float, Future[_Results]]] = {}


@dataclass
class _Cursor:
    """When the round began, its next evaluation (None after the last), and since when ticks have waited for that."""

    began_at: float = 0.0
    next: str | None = None
    waited_since: float | None = None


@dg.sensor(
    name="evaluate_checks",
    minimum_interval_seconds=30,
    default_status=dg.DefaultSensorStatus.RUNNING,
    description="Evaluates the health and drift checks. Reports each change, and all results every hour.",
)
def evaluate_checks(context: dg.SensorEvaluationContext) -> dg.SensorResult:
    """One sensor tick: begin or continue a round of checks."""
    return tick(settings_now(), InstanceHistory(instance_of(context)), context.cursor)


def tick(settings: Settings, history: History, cursor: str | None) -> dg.SensorResult:
    """The check results that differ from those in `history`, or are due again."""
    at, now = _Cursor(**json.loads(cursor or "{}")), time.time()
    with opened(settings) as registry:
        pipelines = displayable_pipelines(registry)
    results = _results(health.verdict_evaluation(settings, pipelines))
    if at.next is None and not 0 <= now - at.began_at < ROUND_S:
        at = _Cursor(now, "")
    if at.next is not None:
        evaluations = {**health.evaluations(settings, pipelines), **drift.evaluations(settings, pipelines)}
        results += _continue_round(at, evaluations, until=now + TICK_S_MAX)
    stored = history.checks([result.asset_check_key for result in results])
    events = [each for each in results if _is_due(each, stored.get(each.asset_check_key))]
    summary = f"Checks evaluated: {len(results)}; reported: {len(events)}"
    return dg.SensorResult(asset_events=events, cursor=json.dumps(asdict(at)), skip_reason=summary)


def _is_due(result: dg.AssetCheckEvaluation, last: CheckResult | None) -> bool:
    return last is None or last.description != result.description or is_check_due(result, last, heartbeat_s=HEARTBEAT_S)


def _continue_round(at: _Cursor, evaluations: Mapping[str, Evaluation], *, until: float) -> _Results:
    """The results of the evaluations that end by that time. It moves the cursor."""
    results: _Results = []
    first, at.next = at.next or "", None
    for name in sorted(name for name in evaluations if name >= first):
        found = _await_results(name, evaluations[name], until=until)
        waited_since = at.waited_since or time.time()
        if found is None and time.time() - waited_since < ROUND_S:
            at.next, at.waited_since = name, waited_since
            break
        results += _failed(evaluations[name], f"no answer within {ROUND_S:.0f} s") if found is None else found
        at.waited_since = None
    return results


def _await_results(name: str, evaluation: Evaluation, *, until: float) -> _Results | None:
    """Start the evaluation unless it is pending, and return its results; None if it has none by that time."""
    started_at, future = _pending.pop(name, (0.0, Future()))
    if time.time() - started_at > 2 * ROUND_S:
        started_at, future = time.time(), Future()
        threading.Thread(target=lambda: future.set_result(_results(evaluation)), daemon=True, name="checks").start()
    try:
        return future.result(max(0.0, until - time.time()))
    except TimeoutError:
        _pending[name] = started_at, future
        return None


def _results(evaluation: Evaluation) -> _Results:
    try:
        return [without_run(result) for result in evaluation.results()]
    except Exception as error:
        return _failed(evaluation, text_of(error))


def _failed(evaluation: Evaluation, cause: str) -> _Results:
    text, severity = markdown.text(f"the check could not run: {cause}"), dg.AssetCheckSeverity.WARN
    return [
        dg.AssetCheckEvaluation(key.asset_key, key.name, passed=False, severity=severity, description=text)
        for key in evaluation.checks
    ]
