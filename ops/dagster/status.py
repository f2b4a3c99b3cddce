"""A pipeline's verdict as its job asset shows it: metadata of a materialization, and the check `running`.

Dagster's asset page shows the latest materialization and its graph shows check results, so the verdict goes into both.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import dagster as dg

from ops.dagster import markdown
from ops.dagster.deployed import Deployed
from ops.dagster.links import revisions_entry, undo_entry
from ops.dagster.reported_failures import ReportedFailures
from ops.dagster.runs import PIPELINE_TAG, RECOVER_JOB, UNFINISHED
from ops.drivers.driver_status import STOPPING, standbys_of, standbys_text
from ops.observability.lag import QueryLag
from ops.observability.report_text import cause_line, error_text, further_causes, onset, wrapped
from ops.observability.runbooks import pointer
from ops.observability.states import FAILED, Health
from ops.observability.verdict import Verdict, verdicts
from ops.terminal.output import counted, timestamp
from pipelines.config.settings import Settings
from pipelines.metastore.registry import FINISHED, RUNNING, STOPPED, Registry

CHECK = "running"
ERROR, ALSO = "error", "also"
STATUS, STATE, DETAIL, LAG, LAG_SECONDS = "status", "state", "detail", "lag", "lag seconds"
REVISION, RUNNING_REVISION = "revision", "running revision"
REVISIONS, UNDO, REACH = "revisions", "undo", "rewind reach"
ICONS = {Health.FAILING: "🔴", Health.WARNING: "🟡", Health.STOPPED: "⚫", Health.OK: "🟢"}
# Dagster hides Markdown of 1,000 characters or more behind a link, and escaping may double the length.
_CAUSE_CHARS_MAX = 300


def current_verdicts(
    settings: Settings, registry: Registry, instance: dg.DagsterInstance, pipelines: Sequence[Deployed] | None = None
) -> Mapping[str, Verdict]:
    """The verdict on each of these pipelines that is still deployed, or on all, given Dagster's recovery runs."""
    recoveries = instance.get_runs(dg.RunsFilter(job_name=RECOVER_JOB, statuses=UNFINISHED))
    names = None if pipelines is None else [pipeline.name for pipeline in pipelines]
    recovering = {run.tags.get(PIPELINE_TAG, "") for run in recoveries}
    if recovering:
        # A run that follows a crash loop may be open for an hour, in which the pipeline is still failing.
        recovering -= {name for name, _ in ReportedFailures(registry.engine).all()}
    return verdicts(settings, registry, names, recovering=recovering)


def cause_markdown(verdict: Verdict) -> str:
    """The verdict's cause as Markdown, shortened so that Dagster shows it without a click."""
    cause = cause_line(verdict)
    cause = cause if len(cause) <= _CAUSE_CHARS_MAX else f"{cause[:_CAUSE_CHARS_MAX]}…"
    # Errors put values and commands between backticks.
    return markdown.text(cause.replace("`", '"'))


def job_metadata(pipeline: Deployed, verdict: Verdict, reach: str = "") -> dict[str, Any]:
    """The metadata of the job asset's materialization. Its first entry is the verdict, with the cause.

    `revision` is that of the deployed code, and `running revision` that of the driver, which is older during a
    replacement. What names a revision is here, because a deploy does not reload the definitions of a user's Dagster.
    """
    lag, driver = verdict.lag, verdict.driver
    status = f"{ICONS[verdict.health]} **{verdict.headline}.** {cause_markdown(verdict)}"
    metadata = {
        STATUS: dg.MetadataValue.md(status),
        ERROR: _error_block(verdict),
        ALSO: " ".join(further_causes(verdict)) or None,
        "warnings": _warnings_block(verdict),
        UNDO: undo_entry(pipeline, verdict.undo),
        REACH: reach or None,
        "behind": verdict.lag_text,
        "recovery": verdict.recovery or None,
        **{f"query {query.query}": _event_time(query) for query in lag.queries},
        STATE: verdict.state.value,
        DETAIL: verdict.cause,
        "fault": verdict.fault and verdict.fault.value,
        LAG: lag.offsets,
        LAG_SECONDS: lag.seconds,
        "lag is unknown": lag.error if lag.offsets is None else None,
        REVISION: pipeline.revision,
        RUNNING_REVISION: driver and driver.revision,
        REVISIONS: revisions_entry(pipeline),
        "pid": driver and str(driver.pid),
        "agent": (driver and driver.agent) or None,
        "standbys": standbys_text(standbys_of(driver)) or None,
        "Spark UI": dg.MetadataValue.url(driver.spark_url) if driver and driver.spark_url else None,
        "runbook": pointer("RollforwardDriverDown") if verdict.state == FAILED else None,
    }
    if verdict.health is Health.FAILING:
        # A failing job gets no further event, and its lag grows.
        metadata["behind"] = dg.MetadataValue.md("See [all pipelines](/assets/all-pipelines).")
    return {label: value for label, value in metadata.items() if value is not None}


def _error_block(verdict: Verdict) -> dg.MarkdownMetadataValue | None:
    if (failure := verdict.failure) is None:
        return None
    # The next attempt is left out, because Dagster stores an event whenever the text changes.
    text = f"{verdict.pipeline} is {onset(failure)}.\n{error_text(failure.error, indent=2)}"
    return dg.MetadataValue.md(markdown.block(text))


def _warnings_block(verdict: Verdict) -> dg.MarkdownMetadataValue | None:
    text = "\n".join(wrapped(each.describe(verdict.pipeline)) for each in verdict.warnings)
    return dg.MetadataValue.md(markdown.block(text)) if text else None


def _event_time(query: QueryLag) -> str | None:
    if query.watermark_ms is None and not query.late_records:
        return None
    watermark = "no watermark" if query.watermark_ms is None else f"watermark {timestamp(query.watermark_ms)} UTC"
    return f"{watermark}, {counted(query.late_records, 'late record')}"


def running_check(verdict: Verdict) -> dict[str, Any]:
    """The result fields of the asset check `running`, which passes while the pipeline is running or finished.

    Dagster draws a materialized asset green unless a check has an error, so a stopped pipeline is one too. Throttling,
    a stall, a failing write, an undo, a delay upstream and rows that need a repair are warnings.
    """
    is_failing = verdict.health is Health.FAILING
    is_error = is_failing or verdict.state in (STOPPING, STOPPED)
    is_held_up = verdict.fault is not None or bool(verdict.stalled or verdict.warnings) or verdict.has_failed_write
    is_held_up |= verdict.is_behind or verdict.undo is not None
    return {
        "check_name": CHECK,
        "passed": verdict.state in (RUNNING, FINISHED) and not is_failing and not is_held_up,
        "severity": dg.AssetCheckSeverity.ERROR if is_error else dg.AssetCheckSeverity.WARN,
        "description": markdown.text(f"{verdict.headline}. {cause_line(verdict)}"),
        "metadata": {STATE: dg.MetadataValue.text(verdict.state.value)},
    }
