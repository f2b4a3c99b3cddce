"""A pipeline's observed state, from its driver's row and, where this machine can see it, the driver's process."""

import socket
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from ops.mailbox.client import agent_of
from pipelines.host.processes import runs
from pipelines.metastore.progress import HEARTBEAT_STALE_S, QueryProgress, Trouble, hang_of, progress_of, report_of
from pipelines.metastore.registry import (
    DEAD,
    FINISHED,
    RUNNING,
    STOPPED,
    BatchRow,
    DriverRow,
    PipelineDefinition,
    Registry,
)
from pipelines.scripts.deployment.declared_tables import Targets, writes_advice
from pipelines.scripts.deployment.differences import difference_warning

_CLOCK_SKEW_S = 60.0
_UP = ("starting", "recovering", "running")
STOPPING = "stopping"
LIVING = (*_UP, STOPPING)


@dataclass(frozen=True)
class PipelineStatus:
    """A pipeline's desired and observed states.

    `needs_recovery` is the reason for a recovery run, or empty if none is needed. `host` and `agent` say where the latest
    driver runs or ran.
    """

    pipeline: str
    desired: str
    state: str
    pid: int | None
    alive: bool
    heartbeat_age_s: float | None
    error: str
    needs_recovery: str
    records: int
    lag: int
    newest_batches: dict[str, int]
    metrics_url: str | None = None
    spark_url: str | None = None
    # For a script: where each query runs, where its state is, what its sink guarantees, and how many writes
    # replays have repeated in doubt.
    queries: tuple[dict[str, Any], ...] = ()
    host: str | None = None
    agent: str | None = None
    standbys: tuple[dict[str, Any], ...] = ()
    # Of a live driver: the facts about its queries, and the `Trouble` that its `error` describes. One that has
    # ended keeps only the trouble of a missed restore point.
    progress: tuple[QueryProgress, ...] = ()
    trouble: str = ""

    @property
    def where(self) -> str:
        """Where an agent runs the driver, as in `agent a on host-1`. Empty for a driver without an agent."""
        return f"agent {self.agent} on {self.host}" if self.agent else ""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def is_alive(driver: DriverRow) -> bool:
    """Whether the driver's process is still running. On another machine, this is judged by its heartbeat."""
    if driver.state == DEAD:
        return False
    if is_elsewhere(driver):
        return driver.state in LIVING and time.time() - driver.heartbeat_at <= HEARTBEAT_STALE_S
    return runs(driver.pid, driver.process_started)


def is_elsewhere(driver: DriverRow) -> bool:
    """Whether the driver is on another machine, where its pid cannot be checked.

    The host name alone does not decide this: a machine may be renamed, and an agent's container may share this one's
    name.
    """
    is_foreign = driver.host != socket.gethostname() or bool(agent_of(driver))
    return is_foreign and not runs(driver.pid, driver.process_started)


def is_of(driver: DriverRow, deployed_at: float) -> bool:
    """Whether the driver may belong to this deployment, and not to an earlier pipeline of the same name.

    Allows for clock skew.
    """
    return driver.started_at >= deployed_at - _CLOCK_SKEW_S


def status(registry: Registry, name: str) -> PipelineStatus:
    """Desired and observed state of one pipeline."""
    row = registry.pipeline(name)
    driver = relevant_driver(registry.driver(name), row.deployed_at)
    return with_queries(_status(name, row.desired, driver, registry.newest_batches(name), registry.records(name)), row)


def with_queries(found: PipelineStatus, row: PipelineDefinition) -> PipelineStatus:
    """The status with its `queries`."""
    return replace(found, queries=() if row.script is None else query_statuses(row.script["queries"]))


def query_statuses(queries: Sequence[Mapping[str, Any]]) -> tuple[dict[str, Any], ...]:
    """What `status` says of each query, given the stored records of a script."""
    targets = {each["name"]: Targets(each.get("declared_tables", ()), each.get("seen_targets", ())) for each in queries}
    return tuple(
        {**_query_status(each), "undo_advice": writes_advice(each["name"], targets[each["name"]]) or None}
        for each in queries
    )


def _query_status(query: Mapping[str, Any]) -> dict[str, Any]:
    shown = {field: query[field] for field in ("engine", "state", "sink", "guarantee")}
    shown |= zip(("sink", "state"), query.get("in_use") or query.get("locations", ()), strict=False)
    repeated = sum(count for _, _, count in query.get("repeated_writes", ()))
    return {
        "query": query["name"],
        **shown,
        "steps": query.get("steps") or None,
        "repeated_writes": repeated,
        "difference": difference_warning(query["name"], query.get("differences")) or None,
    }


def statuses(
    registry: Registry, deployed_at: Mapping[str, float]
) -> dict[str, tuple[PipelineStatus, DriverRow | None]]:
    """The status and latest driver of several pipelines, read with a fixed number of database queries.

    `deployed_at` maps the pipelines to their deployment times, in Unix seconds.
    """
    drivers, records = registry.drivers(), registry.all_records()
    newest: dict[str, list[BatchRow]] = defaultdict(list)
    for batch in registry.newest_batches():
        newest[batch.pipeline].append(batch)
    found: dict[str, tuple[PipelineStatus, DriverRow | None]] = {}
    for name, desired in registry.desires().items():
        if name in deployed_at:
            driver = relevant_driver(drivers.get(name), deployed_at[name])
            found[name] = _status(name, desired, driver, newest[name], records.get(name, 0)), driver
    return found


def relevant_driver(driver: DriverRow | None, deployed_at: float) -> DriverRow | None:
    """Return `driver`, or None if it is dead and ran an earlier pipeline of the same name.

    The failure of such a driver says nothing about the pipeline that was deployed at `deployed_at`.
    """
    if driver is None or is_of(driver, deployed_at) or is_alive(driver):
        return driver
    return None


def _status(
    name: str, desired: str, driver: DriverRow | None, newest: Sequence[BatchRow], records: int
) -> PipelineStatus:
    alive = driver is not None and is_alive(driver)
    age = None if driver is None else max(0.0, time.time() - driver.heartbeat_at)
    return PipelineStatus(
        pipeline=name,
        desired=desired,
        state="never started" if driver is None else _state(driver, alive),
        pid=driver.pid if driver is not None and alive else None,
        alive=alive,
        heartbeat_age_s=None if age is None else round(age, 1),
        error="" if driver is None else driver.error,
        needs_recovery=_why_recover(desired, driver, alive, age),
        records=records,
        lag=sum(batch.lag for batch in newest),
        newest_batches={batch.query: batch.batch for batch in newest},
        metrics_url=None if driver is None or not alive else _metrics_url(driver),
        spark_url=None if driver is None or not alive else driver.spark_url,
        host=None if driver is None else driver.host,
        agent=None if driver is None else driver.agent or None,
        standbys=standbys_of(driver if alive else None),
        progress=progress_of(driver if alive else None),
        trouble="" if driver is None or not driver.error else _trouble(driver) if alive else _final_trouble(driver),
    )


def _final_trouble(driver: DriverRow) -> str:
    has_missed_point = (driver.progress or {}).get("trouble") == Trouble.NO_POINTS
    return Trouble.NO_POINTS if has_missed_point and driver.state in (STOPPED, FINISHED) else ""


def _trouble(driver: DriverRow) -> str:
    # Drivers of 0.5.0 and earlier do not report the kind, so the most serious is assumed.
    return str(report_of(driver).get("trouble") or Trouble.RETRYING)


def standbys_of(driver: DriverRow | None) -> tuple[dict[str, Any], ...]:
    """The state and lag of each standby that a live driver's tasks should have."""
    return () if driver is None else tuple(each for server in driver.servers for each in server.get("standbys", ()))


def standbys_text(standbys: Sequence[Mapping[str, Any]]) -> str:
    """Sum up a pipeline's standbys, as in `4 of 4 ready, under 5 s behind`, with the first problem. Empty for none."""
    if not standbys:
        return ""
    text = f"{sum(each['state'] == 'ready' for each in standbys)} of {len(standbys)} ready"
    if lags := [each["lag_s"] for each in standbys if each["lag_s"] is not None]:
        # Rounded up to 5, 10, 20 and so on, because Dagster stores an event whenever the text changes.
        text += f", under {5 * 2 ** int(max(lags) / 5).bit_length()} s behind"
    return text + next((f"; {each['task']}: {each['problem']}" for each in standbys if each["problem"]), "")


def _metrics_url(driver: DriverRow) -> str | None:
    here = driver.metrics_port and not is_elsewhere(driver)
    return f"http://127.0.0.1:{driver.metrics_port}/metrics" if here else None


def _state(driver: DriverRow, alive: bool) -> str:
    return DEAD if driver.state in LIVING and not alive else driver.state


def is_up(status: PipelineStatus) -> bool:
    """Whether a driver is alive, is not stopping, and needs no recovery."""
    return status.alive and status.state in _UP and not status.needs_recovery


def _why_recover(desired: str, driver: DriverRow | None, alive: bool, age: float | None) -> str:
    if desired != RUNNING or driver is None:
        return ""
    elsewhere = is_elsewhere(driver)
    if driver.state in LIVING and not alive and not elsewhere:
        return f"driver {driver.pid} died"
    if driver.state == DEAD:
        where = f" on {driver.host}" if driver.agent or elsewhere else ""
        return f"driver {driver.pid}{where} died" + (f": {driver.error}" if driver.error else "")
    if driver.state == "failed":
        return f"driver {driver.pid} failed: {driver.error}"
    if driver.state in LIVING and age is not None and age > HEARTBEAT_STALE_S:
        where = f" on {driver.host}" if elsewhere else ""
        return f"driver {driver.pid}{where} has sent no heartbeat for {age:.0f} s"
    return hang_of(driver) if driver.state in LIVING else ""


def driver_text(driver: DriverRow) -> str:
    """The driver's state, followed by the progress of each task that is being restored."""
    restoring = [restoring_text(one) for server in driver.servers for one in server.get("restoring", [])]
    return "; ".join([driver.state, *restoring])


def restoring_text(progress: dict[str, Any]) -> str:
    """Format one task's `RestoreMeter` metrics: `counts-0 40 %, 12,000 records, 3,000/s, 6.0 s left`."""
    text = f"{progress['task']} {progress['percent']} %, {progress['amount']:,} {progress['unit']}"
    if progress["left_s"] is None or progress["per_second"] is None:
        return text
    return f"{text}, {progress['per_second']:,}/s, {progress['left_s']} s left"
