"""Warns about a valid backfill schedule whose backfills may fail or be incomplete.

These are not errors, because topic settings can change later.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pipelines.config.settings import Settings
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.schedules import BackfillSchedule
from pipelines.plan import Query
from pipelines.plan.periods import DAY_MS, HOUR_MS, require_time_group
from statestore.errors import RollforwardError
from statestore.kafka.admin import Admin


def schedule_warnings(schedule: BackfillSchedule, queries: Sequence[Query], settings: Settings) -> list[str]:
    """Warnings about a backfill schedule: its queries' window retention and, with Kafka, their topics' settings."""
    warnings = schedule.warnings(queries)
    if not settings.bootstrap_servers:
        return warnings
    admin, archived = Admin(with_short_timeout(settings).kafka_config()), settings.archive_config() is not None
    for query in schedule.select(queries):
        try:
            configs = admin.configs(query.source.topic)
        except RollforwardError as error:
            return [*warnings, f"The retention of topic {query.source.topic} could not be checked: {error}"]
        if warning := source_warning(schedule, query, configs, archived=archived):
            warnings.append(warning)
    return warnings


def source_warning(schedule: BackfillSchedule, query: Query, configs: Mapping[str, str], *, archived: bool) -> str:
    """Why the driver will reject the query's backfills, given its source topic's settings; empty if it will not."""
    topic, group = query.source.topic, require_time_group(query)
    if "compact" in configs.get("cleanup.policy", ""):
        return f"Backfills of {query.name} will fail, because topic {topic} is compacted."
    retention_ms, by_size = int(configs.get("retention.ms", -1)), int(configs.get("retention.bytes", -1)) >= 0
    # A range is widened to whole days at most.
    needed_ms = schedule.lookback_hours * HOUR_MS + DAY_MS + group.slack_ms
    kept = not by_size and (retention_ms < 0 or (group.of_record and retention_ms >= needed_ms))
    if archived or kept:
        return ""
    return (
        f"Backfills of {query.name} may fail once Kafka deletes records of topic {topic}. "
        "Set archive_url to keep those records."
    )
