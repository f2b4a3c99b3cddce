"""The health checks of every table: output, lag, driver, snapshots, recovery time and dead letters, and their schedules.

Each result names its runbook. The checks change nothing. One that cannot be evaluated fails the run after the others
have been evaluated.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import dagster as dg

from ops.dagster import markdown
from ops.dagster.checks import Evaluation, keep_visible
from ops.dagster.deployed import Deployed, opened
from ops.dagster.failure import Failures, as_dagster_failure
from ops.dagster.maintenance import scheduled
from ops.dagster.verification import sample_check
from ops.machine.environment import settings_now
from ops.observability.runbooks import pointer
from ops.observability.verdict import verdicts
from pipelines.config.settings import Settings

if TYPE_CHECKING:
    from ops.observability.health import Finding

CHECKS = {
    "fresh": (
        "No input waits at this query or upstream of it because one is stopped, failing or past its lag limits.",
        "RollforwardCommitStalled",
    ),
    "lag": ("The lag is at most `check_lag_records_max` records.", "RollforwardLagHigh"),
    "driver": ("The pipeline is not failing.", "RollforwardDriverDown"),
    "snapshot_age": (
        "Every batch is in a snapshot within `check_snapshot_age_s_max` seconds.",
        "RollforwardSnapshotOld",
    ),
    "recovery_time": (
        "Recovery from a lost disk would take at most `recovery_time_s` seconds.",
        "RollforwardRecoverySlow",
    ),
    "dead_letters": ("The last 24 hours had at most `check_dead_letters_max` dead letters.", "RollforwardDeadLetters"),
}
# These come from the verdict. A query on Spark and the targets of a function have no others.
_OF_VERDICT = ("fresh", "lag", "driver")
LOOK_JOB, VERIFY_JOB = "check_health", "verify_sample"
# A short Kafka timeout: tables are checked one at a time, and each would wait for it if Kafka is down.
ANSWER_S = 10.0
_HEALTH_DESCRIPTION = "Runs the health checks of every table and stream."
_VERIFY_DESCRIPTION = "Compares a sample of every store with its changelog."


class _Table(NamedTuple):
    """An asset's query, and the names of its checks."""

    pipeline: str
    query: str
    checks: Collection[str]


_Tables = Mapping[dg.AssetKey, _Table]


def health_checks(
    pipelines: Sequence[Deployed],
) -> tuple[list[dg.AssetChecksDefinition], list[dg.ScheduleDefinition]]:
    """The health checks of the deployed pipelines, and their schedules. Both are empty if there are no tables."""
    tables = _tables(pipelines)
    if not tables:
        return [], []
    looks = _health_checks_of(tables)
    looking = dg.define_asset_job(
        LOOK_JOB,
        selection=dg.AssetSelection.checks(looks),
        executor_def=dg.in_process_executor,
        description=_HEALTH_DESCRIPTION,
    )
    schedule = scheduled(looking, "0 5 * * *", _HEALTH_DESCRIPTION)
    if not any(pipeline.outline.has_stages for pipeline in pipelines):
        return [looks], [schedule]
    verifies = sample_check(pipelines)
    verifying = dg.define_asset_job(
        VERIFY_JOB,
        selection=dg.AssetSelection.checks(verifies),
        executor_def=dg.in_process_executor,
        description=_VERIFY_DESCRIPTION,
    )
    return [looks, verifies], [schedule, scheduled(verifying, "40 4 * * *", _VERIFY_DESCRIPTION)]


def verdict_evaluation(settings: Settings, pipelines: Sequence[Deployed]) -> Evaluation:
    """For a sensor, the checks of all tables that come from the verdicts."""
    tables = _tables(pipelines)

    def results() -> Iterator[dg.AssetCheckResult]:
        # Loading the definitions must not import the Kafka library.
        from ops.observability.health import verdict_findings

        with opened(settings) as registry:
            found = verdicts(settings, registry) if tables else {}
        for key, table in tables.items():
            if table.pipeline in found:
                findings = verdict_findings(settings, found[table.pipeline], table.query)
                yield from (_check_result(key, finding) for finding in findings)

    return Evaluation([dg.AssetCheckKey(key, name) for key in tables for name in _OF_VERDICT], results)


def evaluations(settings: Settings, pipelines: Sequence[Deployed]) -> dict[str, Evaluation]:
    """For a sensor, the other health checks: one evaluation for each table that has any."""

    def results(key: dg.AssetKey, table: _Table) -> list[dg.AssetCheckResult]:
        from ops.observability.health import store_findings

        with opened(settings) as registry:
            findings = store_findings(_impatient(settings), registry, table.pipeline, table.query)
        return [_check_result(key, finding) for finding in findings]

    return {
        key.to_user_string(): Evaluation([dg.AssetCheckKey(key, name) for name in names], partial(results, key, table))
        for key, table in _tables(pipelines).items()
        if (names := [name for name in table.checks if name not in _OF_VERDICT])
    }


def _tables(pipelines: Sequence[Deployed]) -> _Tables:
    found = {}
    for pipeline in pipelines:
        for result in pipeline.outline.results:
            table = _Table(pipeline.name, result.name, _OF_VERDICT)
            found[pipeline.outline.keys.tables[result.name]] = (
                table._replace(checks=CHECKS) if result.stage_tasks else table
            )
            found |= dict.fromkeys(pipeline.outline.targets_of(result), table)
    return found


def _impatient(settings: Settings) -> Settings:
    return settings.model_copy(update={"request_timeout_s": min(ANSWER_S, settings.request_timeout_s)})


def _findings(settings: Settings, table: _Table) -> list[Finding]:
    from ops.observability.health import table_findings

    with opened(settings) as registry:
        return table_findings(_impatient(settings), registry, table.pipeline, table.query)


def _health_checks_of(tables: _Tables) -> dg.AssetChecksDefinition:
    specs = [
        dg.AssetCheckSpec(name, asset=key, description=CHECKS[name][0])
        for key, table in tables.items()
        for name in table.checks
    ]

    @dg.multi_asset_check(name="look_after_tables", specs=specs, can_subset=True)
    def look(context: dg.AssetCheckExecutionContext) -> Iterable[dg.AssetCheckResult]:
        wanted = {(key.asset_key, key.name) for key in context.selected_asset_check_keys}
        with as_dagster_failure():
            settings, failures = settings_now(), Failures(context.log)
            for asset in sorted({asset for asset, _ in wanted}):
                pipeline = tables[asset].pipeline
                with failures.of(pipeline):
                    for finding in _findings(settings, tables[asset]):
                        if (asset, finding.check) in wanted:
                            yield keep_visible(context.instance, _check_result(asset, finding))
                            if finding.error:
                                failures.add(pipeline, finding.error)
            failures.raise_first()

    return look


def _check_result(asset: dg.AssetKey, finding: Finding) -> dg.AssetCheckResult:
    """Convert the outcome of one health check to a Dagster asset check result that names its runbook."""
    plotted = {} if finding.value is None else {"figure": finding.value}
    return dg.AssetCheckResult(
        passed=finding.passed,
        asset_key=asset,
        check_name=finding.check,
        severity=dg.AssetCheckSeverity.WARN,
        description=markdown.text(finding.text),
        metadata={**plotted, "runbook": pointer(CHECKS[finding.check][1])},
    )
