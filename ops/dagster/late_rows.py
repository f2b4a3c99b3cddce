"""The entries of a dead-letter asset that list late rows by query and hour, with links to their backfills.

Each hour is an entry of its own, because Dagster hides Markdown of 1,000 characters or more behind a link.
"""

from typing import Any

import dagster as dg

from ops.actions.backfill import utc_text
from ops.actions.handled_letters import handled_letters
from ops.actions.late_rows import LateHour, late_hours
from ops.dagster import markdown
from ops.dagster.backfill_job import BACKFILL_JOB, BACKFILL_OP
from ops.observability.launchpad import launchpad_link
from ops.terminal.output import counted
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.registry import Registry
from pipelines.operators.dead_letters import LATE
from pipelines.reads.dead_letters import COUNTED_OFFSETS, read_letters

WAITING, MORE = "late rows waiting", "more late rows"
# Every event repeats the list, and Dagster keeps all events of two days.
HOURS_MAX = 12


def late_entries(settings: Settings, registry: Registry, pipeline: str, *, end: int) -> dict[str, Any]:
    """The entries for the late rows that no backfill has brought in. `end` is that of the dead-letter topic."""
    row, kafka = registry.pipeline(pipeline), with_short_timeout(settings).kafka_config()
    is_handled = handled_letters(row, registry)
    letters = read_letters(row, kafka, offsets_max=COUNTED_OFFSETS, cache_home=settings.home)
    hours = late_hours(row, (each for each in letters if each["reason"].startswith(LATE) and not is_handled(each)))
    entries: dict[str, Any] = {WAITING: sum(hour.rows for hour in hours)}
    for hour in hours[:HOURS_MAX]:
        label = f"late in {hour.plan.name}, {utc_text(hour.hour_ms).replace('T', ' ')} UTC"
        entries[label] = dg.MetadataValue.md(_text(pipeline, hour))
    omitted = []
    if older := hours[HOURS_MAX:]:
        omitted.append(f"Not listed: {counted(sum(each.rows for each in older), 'row')} of earlier hours.")
    if end > COUNTED_OFFSETS:
        omitted.append("Only the newest dead letters were read.")
    if omitted:
        command = markdown.code(f"rollforward dead-letters {pipeline} --late")
        entries[MORE] = dg.MetadataValue.md(f"{' '.join(omitted)} {command} covers all.")
    return entries


def _text(pipeline: str, hour: LateHour) -> str:
    rows, note = counted(hour.rows, "row"), markdown.text(hour.note)
    if hour.period is None:
        return f"{rows}. {note}"
    start, end = map(utc_text, hour.period)
    config: dict[str, object] = {"pipeline": pipeline, "query": hour.plan.name, "start": start, "end": end}
    if hour.plan.needs_current_tables:
        config["current_tables"] = True
        note = f"The backfill joins with today's rows of a table. {note}"
    backfill, dry_run = (launchpad_link(BACKFILL_JOB, BACKFILL_OP, {**config, "dry_run": dry}) for dry in (False, True))
    return f"{rows}: [Backfill]({backfill}) or [Dry run]({dry_run}). {note}".strip()
