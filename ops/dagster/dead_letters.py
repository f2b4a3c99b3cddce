"""The dead-letter asset's check, and the sensor that counts dead letters by reason.

The sensor reads each pipeline's dead-letter topic from the offset in the asset's latest materialization and adds to the counts
there. Only the category of a reason is kept, because the rest may quote the record.
It also lists the late rows (`late_rows.py`), again after each backfill and each start of a driver, which follows a rewind.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any

import dagster as dg

from ops.dagster import markdown
from ops.dagster.deployed import Deployed, displayable_pipelines, opened
from ops.dagster.failure import as_dagster_failure
from ops.dagster.lag import newest_batches
from ops.dagster.reported import (
    AssetEvent,
    History,
    InstanceHistory,
    Reported,
    materialization,
    sweep,
    table,
    version_tags,
)
from ops.machine.environment import settings_now
from ops.observability.outcomes import letters_cause
from ops.observability.runbooks import pointer
from ops.observability.verdict import Verdict, verdicts
from pipelines.config import names
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.registry import Registry
from statestore.runtime.clock import Deadline

if TYPE_CHECKING:
    from statestore.kafka.reader import Reader, Record

CHECK = "none_recent"
COUNT, NEW, REASONS, NEXT_OFFSET = "dead letters", "new dead letters", "reasons", "counted up to offset"
LISTED_AFTER = "late rows listed after"
REASONS_MAX = 20
OTHER = "other reasons"
_REASON_CHARS_MAX = 120
# For one pipeline in one tick; the next tick continues.
_READ_S_MAX = 5.0
_COLUMNS = {"reason": "string", "count": "int", "latest source record": "string"}


def check_fields(settings: Settings, verdict: Verdict) -> dict[str, Any]:
    """The result fields of the check `none_recent`. It is an error, because Dagster would draw the asset green."""
    reasons = verdict.dead_letters
    if reasons is None:
        text = "The dead letters cannot be read."
    else:
        text = letters_cause(verdict.pipeline, reasons) if reasons else "No dead letters in the last 24 hours."
    return {
        "check_name": CHECK,
        "passed": reasons is not None and sum(reasons.values()) <= settings.check_dead_letters_max,
        "severity": dg.AssetCheckSeverity.ERROR,
        "description": markdown.text(text),
        "metadata": {"runbook": pointer("RollforwardDeadLetters")},
    }


def dead_letter_checks(pipelines: Sequence[Deployed]) -> list[dg.AssetChecksDefinition]:
    """The check of each dead-letter asset. The sensor `observe_pipelines` reports its result at each change."""
    keys = {pipeline.name: pipeline.outline.keys.dead_letters for pipeline in pipelines if pipeline.outline.has_stages}
    about = "The last 24 hours had at most `check_dead_letters_max` dead letters that were not replayed or backfilled."
    specs = [dg.AssetCheckSpec(CHECK, asset=key, description=about) for key in keys.values()]
    if not specs:
        return []

    @dg.multi_asset_check(name="check_dead_letters", specs=specs, can_subset=True)
    def check(context: dg.AssetCheckExecutionContext) -> Iterator[dg.AssetCheckResult]:
        settings = settings_now()
        wanted = [
            name for name, key in keys.items() if dg.AssetCheckKey(key, CHECK) in context.selected_asset_check_keys
        ]
        with as_dagster_failure(), opened(settings) as registry:
            for name, verdict in verdicts(settings, registry, wanted).items():
                yield dg.AssetCheckResult(asset_key=keys[name], **check_fields(settings, verdict))

    return [check]


@dg.sensor(
    name="observe_dead_letters",
    minimum_interval_seconds=15,
    default_status=dg.DefaultSensorStatus.RUNNING,
    description="Counts each pipeline's dead letters by reason and reports them on its dead-letter asset.",
)
def observe_dead_letters(context: dg.SensorEvaluationContext) -> dg.SensorResult:
    """One sensor tick: count the new dead letters of each pipeline that has finished a batch."""
    return tick(settings_now(), InstanceHistory(context.instance), context.cursor)


def tick(settings: Settings, history: History, cursor: str | None) -> dg.SensorResult:
    """The events of the dead letters that `history` has not counted."""
    with opened(settings) as registry:
        pipelines = displayable_pipelines(registry)
        started = {name for name, _ in newest_batches(registry, pipelines)}
    pipelines = [pipeline for pipeline in pipelines if pipeline.name in started and pipeline.outline.has_stages]
    reported = history.latest([pipeline.outline.keys.dead_letters for pipeline in pipelines])

    @cache
    def reader() -> Reader:
        # Loading the definitions must not load Kafka's library.
        from statestore.kafka.reader import Reader

        return Reader(with_short_timeout(settings).kafka_config())

    def events_of(pipeline: Deployed) -> list[AssetEvent]:
        last = reported[pipeline.outline.keys.dead_letters].of(pipeline)
        return _events(settings, registry, reader(), pipeline, last)

    with opened(settings) as registry:
        return sweep(cursor, pipelines, events_of)


def _events(
    settings: Settings, registry: Registry, reader: Reader, pipeline: Deployed, last: Reported
) -> list[AssetEvent]:
    topic = names.dead_letter_topic(pipeline.name)
    end = reader.stable_end(topic, 0)
    if _has_late_rows(row["reason"] for row in last.rows(REASONS)):
        # Listing them reads the topic again, so new dead letters may wait.
        is_new = end != last.values[NEXT_OFFSET] and time.time() - last.at >= settings.observe_every_s
        if not is_new and last.values.get(LISTED_AFTER) == _last_repair(registry, pipeline):
            return []
    elif end == last.values.get(NEXT_OFFSET):
        return []
    if end < last.values.get(NEXT_OFFSET, 0):
        # The topic was recreated.
        last = Reported()
    reasons = {row["reason"]: row for row in last.rows(REASONS)}
    start = max(last.values.get(NEXT_OFFSET, 0), reader.begin_and_end(topic, 0)[0])
    deadline = Deadline(_READ_S_MAX)
    for records in reader.read(topic, 0, start=start, end=end):
        for record in records:
            _count(reasons, record)
        if records and deadline.has_passed:
            end = records[-1].offset + 1
            break
    total = sum(row["count"] for row in reasons.values())
    counts = {COUNT: total, NEW: total - last.values.get(COUNT, 0)}
    by_count = sorted(reasons.values(), key=lambda row: (-row["count"], row["reason"]))
    details = {REASONS: table(by_count, _COLUMNS), NEXT_OFFSET: end, "dagster/row_count": total}
    if _has_late_rows(reasons):
        # Loading the definitions must not load Kafka's library.
        from ops.dagster.late_rows import late_entries

        details[LISTED_AFTER] = dg.MetadataValue.timestamp(_last_repair(registry, pipeline))
        counts = {**late_entries(settings, registry, pipeline.name, end=end), **counts}
    key = pipeline.outline.keys.dead_letters
    # The asset graph shows an external asset's latest observation, and the asset's page its latest materialization.
    return [
        dg.AssetObservation(key, metadata={COUNT: total}, tags=version_tags(total)),
        materialization(pipeline, key, total, {**counts, **details}),
    ]


def _has_late_rows(reasons: Iterable[str]) -> bool:
    from pipelines.operators.dead_letters import LATE

    return any(reason.startswith(LATE) for reason in reasons)


def _last_repair(registry: Registry, pipeline: Deployed) -> float:
    """When late rows may last have been brought in: the end of a backfill, or the start of a driver."""
    applied = Recomputes(registry.engine).applied(pipeline.name, since=pipeline.deployed_at)
    driver = registry.driver(pipeline.name)
    ends = (each.finished_at or 0.0 for each in applied)
    return max(pipeline.deployed_at, driver.started_at if driver else 0.0, *ends)


def _count(reasons: dict[str, dict[str, Any]], record: Record) -> None:
    from pipelines.reads.dead_letters import kind_of

    headers = {name: (value or b"").decode(errors="replace") for name, value in record.headers}
    reason = kind_of(headers.get("reason", ""))[:_REASON_CHARS_MAX]
    if reason not in reasons and len(reasons) >= REASONS_MAX and not _has_late_rows([reason]):
        reason = OTHER
    topic, partition, offset = (headers.get(f"source-{name}", "?") for name in ("topic", "partition", "offset"))
    reasons[reason] = {
        "reason": reason,
        "count": reasons.get(reason, {}).get("count", 0) + 1,
        "latest source record": "none" if offset == "-1" else f"{topic}, partition {partition}, offset {offset}",
    }
