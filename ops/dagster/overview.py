"""The asset `all-pipelines`, whose page lists every pipeline with its verdict and lag, most urgent first.

No page of Dagster shows changing text for several assets, so this asset's metadata has a row for each pipeline.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import dagster as dg

from ops.dagster import markdown
from ops.dagster.reported import AssetEvent, Reported, failure_mark
from ops.dagster.status import ICONS, cause_markdown
from ops.observability.states import NEVER_STARTED, Health
from ops.observability.verdict import Verdict

# No other key has a hyphen, so this one cannot clash with a topic's.
KEY = dg.AssetKey("all-pipelines")
# No pipeline's name has a space.
SUMMARY = "in all"
# An unchanged overview is reported this often, so that its age shows when the sensor has stopped.
REPEAT_S = 60.0
SPEC = dg.AssetSpec(
    KEY,
    description="Every pipeline's state and lag, most urgent first. It is renewed at each change, and every minute.",
    group_name="all_pipelines",
)
_COUNTED = {
    Health.FAILING: "failing",
    Health.WARNING: "with a warning",
    Health.STOPPED: "stopped",
    Health.OK: "healthy",
}


def overview_events(
    verdicts: Mapping[str, Verdict], jobs: Mapping[str, dg.AssetKey], last: Reported, *, now: float, every_s: float
) -> Iterator[AssetEvent]:
    """Yield the overview if it is due: at once if the summary has changed, and otherwise at most every `every_s`.

    `jobs` has the job asset of each pipeline that has one.
    """
    ordered = sorted(verdicts.values(), key=lambda verdict: (list(Health).index(verdict.health), verdict.pipeline))
    counts = Counter(verdict.health for verdict in ordered)
    summary = ", ".join(f"{count} {_COUNTED[health]}" for health, count in counts.items())
    rows = {SUMMARY: f"**{summary}**" if summary else "No pipeline is deployed. Deploy one with `rollforward deploy`."}
    rows |= {verdict.pipeline: _row(verdict, jobs.get(verdict.pipeline)) for verdict in ordered}
    age_s = now - last.at
    if last.values.get(SUMMARY) != rows[SUMMARY] or age_s >= (REPEAT_S if last.values == rows else every_s):
        metadata: dict[str, Any] = {label: dg.MetadataValue.md(row) for label, row in rows.items()}
        event, failing = dg.AssetMaterialization(KEY, metadata=metadata), ICONS[Health.FAILING]
        if any(
            row.startswith(failing) and not last.values.get(name, "").startswith(failing) for name, row in rows.items()
        ):
            yield failure_mark(event)
        yield event


def _row(verdict: Verdict, job: dg.AssetKey | None) -> str:
    # A job's Events tab opens with the cause, and its first tab has the operations.
    tab = "?view=events" if verdict.health is not Health.OK and verdict.state != NEVER_STARTED else ""
    headline = verdict.headline if job is None else f"[{verdict.headline}](/assets/{job.to_user_string()}{tab})"
    row = f"{ICONS[verdict.health]} **{headline}** · {markdown.text(verdict.behind)}"
    return row if verdict.health is Health.OK else f"{row}  \n{cause_markdown(verdict)}"
