"""Collects what the page shows about each pipeline."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ops.observability.chain import Chain
from ops.observability.lag import readable_definitions
from ops.observability.launchpad import revert_link, undo_link
from ops.observability.reaches import Reaches
from ops.observability.states import NEVER_STARTED, Health
from ops.observability.top import RATE_S
from ops.observability.verdict import Verdict, verdicts
from ops.status_page.charts import Chart, chart
from ops.status_page.history import History, Window, read_histories, read_window
from ops.status_page.snapshot_times import SnapshotTimes, Times
from ops.status_page.tables import Place, read_places, written_places
from ops.terminal.output import duration, timestamp
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.progress import progress_of
from pipelines.metastore.registry import BatchRow, PipelineDefinition, Registry
from pipelines.metastore.revisions import Revision, way_back
from pipelines.metastore.table_summaries import read_summaries

if TYPE_CHECKING:
    from ops.undo.reach import Reach

# The lag chart has room for at least this much input, so that the usual lag of a fraction of a second looks small.
_LAG_SCALE_S = 10.0


@dataclass(frozen=True)
class PipelineRow:
    """One pipeline on the page. `newest` has each query's last batch, and `job` is its job asset's key, if it has one."""

    verdict: Verdict
    window: Window
    history: History
    newest: list[BatchRow]
    deployed_at: float = 0.0
    snapshot: str = "unknown"
    job: str | None = None
    reach: Reach | None = None
    reads: Sequence[Place] = ()
    writes: Sequence[Place] = ()
    revisions: Sequence[Revision] = ()

    @property
    def ways_back(self) -> dict[str, str]:
        """Dagster's links that take back the deployed revision, by their labels, if the failure began with that."""
        failure, previous, name = self.verdict.failure, way_back(self.revisions), self.verdict.pipeline
        if failure is None or previous is None or not failure.is_of(self.revisions[-1]):
            return {}
        number = self.revisions[-1].number
        return {
            f"Revert to revision {previous.number}": revert_link(name, previous.number),
            f"Undo revision {number} with its results": undo_link(name, number),
        }

    @property
    def reach_text(self) -> str:
        """How far back a rewind would be accepted, in a few words; empty until that has been read."""
        if self.reach is None:
            return ""
        if self.reach.earliest_ms is None:
            return "no rewind" if self.reach.is_known else "rewind unknown"
        seconds = max(0.0, self.window.end - self.reach.earliest_ms / 1000)
        hours = int(seconds // 3600)
        if hours >= 48:
            return f"can rewind {hours // 24} days"
        return f"can rewind {hours} h" if hours else f"can rewind {duration(seconds)}"

    @property
    def silent_s(self) -> float | None:
        """The time since the last batch, if that is too long ago to have a current rate."""
        silent_s = min((self.window.end - batch.finished_at for batch in self.newest), default=0.0)
        return silent_s if silent_s > RATE_S else None

    @property
    def is_stalled(self) -> bool:
        """Whether it should be finishing batches, and is not."""
        if self.verdict.health is Health.FAILING:
            return not self.newest or self.silent_s is not None
        return bool(self.verdict.stalled)

    @property
    def stalled_from(self) -> float:
        """Where its stall begins in the charts, in percent. Idle time before that is no stall."""
        verdict, end = self.verdict, self.window.end
        since = None if verdict.failure is None else verdict.failure.since
        if since is None:
            since = end - max([verdict.lag.seconds or 0.0, *(each.open_s for each in progress_of(verdict.driver))])
        return round(100 * self.window.share(min(since, end - self.window.bucket_s)), 1)

    @property
    def rate_chart(self) -> Chart:
        return chart(self.history.rates, begins=self.window.share(self.deployed_at))

    @property
    def lag_chart(self) -> Chart:
        """The lag that batches have reported, and the measured one, which also grows while none finishes."""
        scale_min = _LAG_SCALE_S * max(self.rate_chart.peak or 0.0, 1.0)
        begins = self.window.share(self.deployed_at)
        return chart(self.history.lags, begins=begins, now=self.verdict.lag.offsets, scale_min=scale_min)

    @property
    def marks(self) -> list[tuple[float, str]]:
        """The horizontal position of each recovery in percent, with its description."""
        return [
            (round(100 * self.window.share(moment), 1), f"{text} at {timestamp(int(moment * 1000))} UTC")
            for moment, text in self.history.recoveries
        ]

    @property
    def job_tab(self) -> str:
        """The query of the link to the job asset. Its Events tab opens with the cause, its first with the operations."""
        has_cause = self.verdict.health is not Health.OK and self.verdict.state != NEVER_STARTED
        return "?view=events" if has_cause else ""


def read_rows(
    settings: Settings, registry: Registry, snapshots: SnapshotTimes, reaches: Reaches
) -> tuple[Window, list[PipelineRow]]:
    """The charts' time range, and all pipelines, most urgent first."""
    found = verdicts(settings, registry)
    definitions = {row.name: row for row in readable_definitions(registry, found)[0]}
    chain = Chain(settings, definitions.values())
    times = snapshots.get(settings, list(definitions.values()))
    known_reaches = reaches.get(settings)
    with registry.engine.connect() as connection:
        window = read_window(connection, time.time())
        histories = read_histories(connection, list(definitions.values()), window)
    rows = [PipelineRow(verdict, window, History(), []) for name, verdict in found.items() if name not in definitions]
    for name, row in definitions.items():
        snapshot = _snapshot_text(settings, row, times, window.end)
        newest = registry.newest_batches(name)
        try:
            job = _job(row)
        except Exception:  # A corrupt definition may raise anything. Its pipeline is listed without a link.
            job = None
        reach = known_reaches.get((name, row.deployed_at))
        summaries = read_summaries(registry.engine, row) if row.script else {}
        places = read_places(chain, name), written_places(chain, name, summaries)
        about = row.deployed_at, snapshot, job, reach, *places, row.revisions
        rows.append(PipelineRow(found[name], window, histories[name], newest, *about))
    return window, sorted(rows, key=lambda row: (list(Health).index(row.verdict.health), row.verdict.pipeline))


def _snapshot_text(settings: Settings, row: PipelineDefinition, times: Times | None, now: float) -> str:
    if settings.snapshot_config() is None:
        return "off"
    if times is None:
        return "loading"
    if (row.name, row.deployed_at) not in times:
        return "unknown"
    taken_at = times[row.name, row.deployed_at]
    return "none" if taken_at is None else f"{duration(max(0.0, now - taken_at))} ago"


def _job(row: PipelineDefinition) -> str:
    """The key that `ops.dagster.keys` gives the job asset, without importing Dagster."""
    if row.script is not None:
        taken = {query["name"] for query in row.script["queries"]}
    else:
        taken = {each.stage.query for each in deployed_stages(row)}
    part = "job"
    while part in taken:
        part += "_"
    return f"{row.name}/{part}"
