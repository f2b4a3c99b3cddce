"""The registry: deployed pipelines, their desired states, and what their drivers last reported, as database rows.

Definitions and desired states are the metastore's projection, and are only read here. Drivers write their heartbeats,
batches and recoveries. Correctness depends on none of this: commands, offsets, commit records and ownership are in
Kafka, so losing the database loses no record.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from sqlalchemy import (
    JSON,
    BigInteger,
    Boolean,
    ColumnElement,
    Double,
    Float,
    Integer,
    String,
    Text,
    Update,
    bindparam,
    delete,
    false,
    func,
    select,
    update,
)
from sqlalchemy.orm import Mapped, Session, mapped_column, sessionmaker

from pipelines.metastore.agents import AssignmentRow
from pipelines.metastore.checkpoint_uses import Uses, uses_of
from pipelines.metastore.command import PIPELINE
from pipelines.metastore.database import Base, execute_alone, open_database, reading, writing
from pipelines.metastore.pipeline_body import (
    PipelineBody,
    SourceEntry,
    StageEntry,
    generation_of,
    pending_entries,
    revision_of,
)
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.revisions import Revision, revisions_of
from pipelines.metastore.rewinds import REWIND, UnfinishedRewind, unfinished_error
from pipelines.metastore.trust_table import Authenticity, kept_pipelines, not_authenticated
from pipelines.metastore.undone_rows import UNDONE_ROWS, UndoneRows
from pipelines.metastore.validate import AWAITS_UNDO, DESIRED, RESUMES, RUNNING, STOPPED, unknown_pipeline
from statestore.errors import Fenced

__all__ = ["FINISHED", "RUNNING", "STOPPED", "BatchRow", "DriverRow", "PipelineDefinition", "RecoveryRow", "Registry"]
FINISHED, DEAD = "finished", "dead"
# The cause of a task's recovery at a start that follows no failure.
PLANNED_START = "planned start"
# The number of batch rows, and of recovery rows, to keep. The oldest are deleted a thousand at a time.
ROWS_KEPT = 20_000
_ROWS_GO = 1_000
# The factor by which `_start_time` compresses a start time that appears to precede the deployment.
_AHEAD = 10_000


@dataclass(frozen=True)
class PipelineDefinition:
    """A deployed pipeline. It has the fields of a `PipelineBody` with their defaults; `desired` is running or stopped.

    If it is a clone, `origin` names the original. For a PySpark pipeline, `script` is set and `sql` is empty.
    `revision` counts the versions of its code, and `revisions` are those that are kept, oldest first.
    `owners` and `start_schedule` come from a project's `pipelines.toml`.
    `generation` counts the steps of rescales and imports (`generations.py`). While one is under way, or after it was
    killed, `next_queries` has its entries, and `resumes` says that it has stopped the pipeline. So it does for an
    unfinished `rewind` (`rewinds.py`). `checkpoints` has an entry for each query on Spark (`checkpoint_uses.py`).
    With `awaits_undo`, it was stopped for the preview of a rewind, which starts it again once it is confirmed.
    `undone_rows` has, by query, the rewind that last took rows out of its sink (`undone_rows.py`).
    `authenticity` says whether the command log has this definition, and whether it may run (`trust.py`).
    """

    name: str
    sql: str
    sources: list[SourceEntry]
    queries: list[StageEntry]
    deployed_at: float
    desired: str = STOPPED
    origin: str = ""
    script: dict[str, Any] | None = None
    revision: int = 1
    owners: tuple[str, ...] = ()
    start_schedule: dict[str, str] | None = None
    generation: int = 0
    next_queries: tuple[StageEntry, ...] = ()
    resumes: bool = False
    revisions: tuple[Revision, ...] = ()
    rewind: UnfinishedRewind | None = None
    checkpoints: Uses = field(default_factory=dict)
    awaits_undo: bool = False
    undone_rows: dict[str, UndoneRows] = field(default_factory=dict)
    authenticity: Authenticity = Authenticity.AUTHENTIC

    def require_authenticated(self) -> None:
        """Raise `NotAuthenticated` if nothing but the command log vouches for this definition."""
        if self.authenticity is Authenticity.UNKNOWN:
            raise not_authenticated(self.name)

    def require_no_rewind(self) -> None:
        """Raise `InvalidInput` if a rewind is unfinished, so that state, offsets and sinks may not match."""
        if self.rewind is not None:
            raise unfinished_error(self.name)

    @property
    def is_wanted(self) -> bool:
        """Whether the pipeline is marked as running, or will be again at the end of a rescale or a rewind."""
        return self.desired == RUNNING or self.resumes


class DriverRow(Base):
    """The newest driver of a pipeline.

    `state` is starting, recovering, running, stopping, stopped, finished (a script that has ended), failed or fenced.
    `agent` is the one that started it, if any. The state dead is final: an agent or the local stack's watcher sets it
    when the process disappears, or when another agent takes over. `renewals` counts the renewals of the driver's lease.
    `is_transient` says that the driver has failed because of a dependency, such as Kafka.
    """

    __tablename__ = "drivers"
    pipeline: Mapped[str] = mapped_column(String(100), primary_key=True)
    pid: Mapped[int] = mapped_column(Integer)
    process_started: Mapped[float] = mapped_column(Float)
    host: Mapped[str] = mapped_column(String(255))
    state: Mapped[str] = mapped_column(String(20))
    error: Mapped[str] = mapped_column(Text, default="")
    started_at: Mapped[float] = mapped_column(Float)
    heartbeat_at: Mapped[float] = mapped_column(Float)
    servers: Mapped[list[dict[str, Any]]] = mapped_column(JSON, default=list)
    metrics_port: Mapped[int | None] = mapped_column(Integer, default=None)
    spark_url: Mapped[str | None] = mapped_column(String(255), default=None)
    agent: Mapped[str] = mapped_column(String(100), default="", server_default="")
    # The pipeline's revision that the driver runs; None for a driver of an earlier release.
    revision: Mapped[int | None] = mapped_column(Integer, default=None)
    renewals: Mapped[int] = mapped_column(BigInteger, default=0, server_default="0")
    is_transient: Mapped[bool] = mapped_column(Boolean, default=False, server_default=false())
    # Read it through `metastore/progress.py`.
    progress: Mapped[dict[str, Any] | None] = mapped_column(JSON, default=None)
    # Read it through `metastore/stored_failure.py`.
    failure: Mapped[dict[str, Any] | None] = mapped_column(JSON, default=None)


class BatchRow(Base):
    """The metrics of one finished batch, or the sums of `batches` consecutive ones, of which `batch` is the last.

    `lag` is in offsets. `state_bytes` and `state_keys` are summed over all tasks. `late_total` is the query's sum of
    `late_records` since the deploy, which outlives the pruning of rows. Only a query on Spark has `complete_ms`, the
    event time before which its sink has all rows.
    """

    __tablename__ = "batches"
    id: Mapped[int] = mapped_column(BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=True)
    pipeline: Mapped[str] = mapped_column(String(100), index=True)
    query: Mapped[str] = mapped_column(String(100))
    batch: Mapped[int] = mapped_column(BigInteger)
    batches: Mapped[int] = mapped_column(Integer, default=1, server_default="1")
    records: Mapped[int] = mapped_column(BigInteger)
    # The column keeps its original name.
    dead_letters: Mapped[int] = mapped_column("bad_records", BigInteger)
    late_records: Mapped[int] = mapped_column(BigInteger, default=0)
    changed_keys: Mapped[int] = mapped_column(BigInteger)
    seconds: Mapped[float] = mapped_column(Float)
    commit_seconds: Mapped[float] = mapped_column(Float)
    lag: Mapped[int] = mapped_column(BigInteger)
    state_keys: Mapped[int] = mapped_column(BigInteger)
    state_bytes: Mapped[int] = mapped_column(BigInteger)
    offsets: Mapped[dict[str, Any]] = mapped_column(JSON)
    watermark_ms: Mapped[int | None] = mapped_column(BigInteger, default=None)
    complete_ms: Mapped[int | None] = mapped_column(BigInteger, default=None)
    late_total: Mapped[int] = mapped_column(BigInteger, default=0, server_default="0")
    finished_at: Mapped[float] = mapped_column(Float)


class TotalsRow(Base):
    """Running totals of a pipeline's newest deployment, which outlive the pruning of its batch rows.

    Batch rows of this pipeline name with an id below `first_batch_id` belong to a dropped pipeline.
    """

    __tablename__ = "totals"
    pipeline: Mapped[str] = mapped_column(String(100), primary_key=True)
    deployed_at: Mapped[float] = mapped_column(Double)
    first_batch_id: Mapped[int] = mapped_column(BigInteger)
    records: Mapped[int] = mapped_column(BigInteger)


class RecoveryRow(Base):
    """One task's recovery. `plan` is the recovery plan, with the time and records that it took."""

    __tablename__ = "recoveries"
    id: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=True)
    pipeline: Mapped[str] = mapped_column(String(100), index=True)
    cause: Mapped[str] = mapped_column(Text)
    plan: Mapped[dict[str, Any]] = mapped_column(JSON)
    finished_at: Mapped[float] = mapped_column(Float)


class Registry:
    """Reads and updates the registry's tables.

    Each call is one short transaction, so processes may call concurrently.
    """

    def __init__(self, url: str) -> None:
        self.engine = open_database(url)
        self._sessions = sessionmaker(self.engine, expire_on_commit=False)

    @contextmanager
    def _session(self) -> Iterator[Session]:
        with self._sessions() as session, session.begin():
            yield session

    def close(self) -> None:
        """Release the connections."""
        self.engine.dispose()

    # Definitions.

    def pipelines(self, among: Sequence[str] | None = None) -> list[PipelineDefinition]:
        """All pipelines, or those `among` these names, sorted by name. Raises if any definition is unreadable."""
        with reading(self.engine) as session:
            snapshot = Snapshot(session.connection())
            entries, desired = snapshot.entries(PIPELINE, among), snapshot.all(DESIRED, among)
            kept = kept_pipelines(snapshot.connection)
        return [
            definition_of(name, body, desired.get(name), Authenticity.of(is_copy=is_copy, is_kept=name in kept))
            for name, body, is_copy in entries
        ]

    def readable_pipelines(
        self, among: Sequence[str] | None = None
    ) -> tuple[list[PipelineDefinition], dict[str, Exception]]:
        """The `pipelines` whose definitions can be read, and the error of each other one."""
        with suppress(LookupError, TypeError, ValueError):
            return self.pipelines(among), {}
        rows: list[PipelineDefinition] = []
        errors: dict[str, Exception] = {}
        for name in self.pipeline_names() if among is None else among:
            try:
                rows += self.pipelines([name])
            except (LookupError, TypeError, ValueError) as error:
                errors[name] = error
        return rows, errors

    def pipeline_names(self) -> list[str]:
        """The names of all pipelines. Works even if a definition is unreadable."""
        with self.engine.connect() as connection:
            return Snapshot(connection).names(PIPELINE)

    def pipeline(self, name: str) -> PipelineDefinition:
        """The pipeline with this name. Raises `InvalidInput`, which lists the deployed ones."""
        found = self.find(name)
        if found is None:
            raise unknown_pipeline(name, self.pipeline_names())
        return found

    def find(self, name: str) -> PipelineDefinition | None:
        """The pipeline with this name, or None."""
        return next(iter(self.pipelines([name])), None)

    def desires(self) -> dict[str, str]:
        """The desired state of every pipeline, by name."""
        with reading(self.engine) as session:
            snapshot = Snapshot(session.connection())
            desired = snapshot.all(DESIRED)
            return {name: desired.get(name, {}).get("state", STOPPED) for name in snapshot.names(PIPELINE)}

    # Drivers.

    def drivers(self) -> dict[str, DriverRow]:
        """The newest driver's row of every pipeline that ever had one."""
        with reading(self.engine) as session:
            return {row.pipeline: row for row in session.scalars(select(DriverRow))}

    def driver(self, pipeline: str) -> DriverRow | None:
        """The database row with the status of the pipeline's most recent driver process; None if it never had one."""
        with self._session() as session:
            return session.get(DriverRow, pipeline)

    def driver_started(
        self,
        pipeline: str,
        *,
        pid: int,
        process_started: float,
        host: str,
        metrics_port: int | None = None,
        deployed_at: float = 0.0,
        agent: str = "",
        revision: int | None = None,
        failure: dict[str, Any] | None = None,
    ) -> None:
        """Record a starting driver, replacing the previous driver's row. It serves its metrics on `metrics_port`.

        `deployed_at` is the pipeline's deployment time in Unix seconds. With clock skew, the driver could otherwise
        appear to start before it, and be mistaken for the driver of an earlier pipeline of the same name.

        Raises `Fenced` if the pipeline is assigned to another agent than `agent`, the one that started the driver.
        """
        now = time.time()
        with writing(self.engine) as connection, Session(connection) as session:
            if agent:
                _require_assigned(session, pipeline, agent)
            session.merge(
                DriverRow(
                    pipeline=pipeline,
                    pid=pid,
                    process_started=process_started,
                    revision=revision,
                    host=host,
                    state="starting",
                    error="",
                    started_at=_start_time(now, deployed_at),
                    heartbeat_at=now,
                    servers=[],
                    metrics_port=metrics_port,
                    spark_url=None,
                    agent=agent,
                    renewals=0,
                    is_transient=False,
                    **({} if failure is None else {"failure": failure}),
                )
            )
            session.flush()

    def driver_seen(
        self,
        pipeline: str,
        *,
        pid: int,
        process_started: float,
        host: str,
        state: str,
        error: str = "",
        servers: Any = None,
        is_transient: bool = False,
        progress: dict[str, Any] | None = None,
        failure: dict[str, Any] | None = None,
    ) -> bool:
        """Record a heartbeat. Returns False, and changes nothing, if the row is gone, dead or another driver's."""
        values = {"state": state, "error": error, "heartbeat_at": time.time(), "is_transient": is_transient}
        if servers is not None:
            values["servers"] = servers
        if failure is not None:
            values["failure"] = failure
        if progress is not None:
            values["progress"] = {**progress, "process_started": process_started}
        return self._update_driver(values, pipeline=pipeline, pid=pid, process_started=process_started, host=host)

    def beat_for_driver(self, seen: DriverRow, *, error: str, progress: dict[str, Any]) -> None:
        """Record a heartbeat on a driver's behalf, unless it has sent one since it was `seen`."""
        values = {"heartbeat_at": time.time(), "error": error, "progress": progress}
        self._update_driver(values, pipeline=seen.pipeline, pid=seen.pid, heartbeat_at=seen.heartbeat_at)

    def renew_lease(self, pipeline: str, *, pid: int, process_started: float, host: str) -> bool:
        """Count a sign of life in the driver's row. Returns False if it was declared dead, or has a successor."""
        process = {"pid": pid, "process_started": process_started, "host": host}
        if execute_alone(self.engine, _lease_renewal(pipeline=pipeline, **process)):
            return True
        # After the loss of the database the row is missing, until the heartbeat creates it again.
        row = self.driver(pipeline)
        return row is None or (row.state != DEAD and all(getattr(row, name) == at for name, at in process.items()))

    def driver_died(self, seen: DriverRow, cause: str) -> bool:
        """Record that the driver's process is gone. False, and no effect, if its row has changed since it was `seen`."""
        values = {"state": DEAD, "error": cause}
        return self._update_driver(values, pipeline=seen.pipeline, started_at=seen.started_at, state=seen.state)

    def spark_page(self, pipeline: str, *, pid: int, process_started: float, host: str, url: str | None) -> None:
        """Record the URL of the driver's Spark UI. Does nothing if the row belongs to another driver."""
        # A pid alone does not identify the process: in containers, every driver may have the same one.
        self._update_driver({"spark_url": url}, pipeline=pipeline, pid=pid, process_started=process_started, host=host)

    def _update_driver(self, values: dict[str, Any], **where: object) -> bool:
        """Update the status row of the driver process that matches `where`, unless it is dead. Returns whether it did.

        It uses a single SQL statement, because a read before the write could fail on SQLite's lock.
        """
        return bool(execute_alone(self.engine, _driver_update(**where), values))

    # Batches and recoveries.

    def add_batch(self, row: BatchRow, *, deployed_at: float | None = None) -> None:
        """Record a finished batch of the deployment made at `deployed_at`, by default the current one.

        Rows older than the last `ROWS_KEPT` are deleted, except each query's newest.
        """
        with self._session() as session:
            # The write comes first: SQLite cannot wait for its write lock in a transaction that has read.
            session.add(row)
            session.flush()
            _add_to_totals(session, row, deployed_at)
            row.late_total = _late_before(session, row) + row.late_records
            if row.id % _ROWS_GO == 0:
                newest = select(func.max(BatchRow.id)).group_by(BatchRow.pipeline, BatchRow.query)
                session.execute(delete(BatchRow).where(BatchRow.id <= row.id - ROWS_KEPT, BatchRow.id.not_in(newest)))

    def mark_incomplete(self, pipeline: str, query: str) -> None:
        """Record that the query's sink no longer has all the rows that its batches have reported."""
        execute_alone(self.engine, update(BatchRow).filter_by(pipeline=pipeline, query=query).values(complete_ms=None))

    def batches(self, *, after: int = 0, pipeline: str | None = None, limit: int = 1000) -> list[BatchRow]:
        """Batches with an id above `after`, oldest first."""
        wanted = select(BatchRow).where(BatchRow.id > after)
        if pipeline is not None:
            wanted = wanted.where(BatchRow.pipeline == pipeline)
        with self._session() as session:
            return list(session.scalars(wanted.order_by(BatchRow.id).limit(limit)))

    def batch_before(self, row: BatchRow) -> BatchRow | None:
        """The metrics row of the batch that the same query finished before `row`; None if there is none left."""
        mine = (BatchRow.pipeline == row.pipeline, BatchRow.query == row.query, BatchRow.id < row.id)
        with self._session() as session:
            return session.scalars(select(BatchRow).where(*mine).order_by(BatchRow.id.desc()).limit(1)).first()

    # The methods below ignore the batches of a dropped pipeline that had the same name.

    def records(self, pipeline: str) -> int:
        """Input records since the pipeline was deployed, summed over its queries."""
        with self._session() as session:
            totals = _totals(session, pipeline)
            return 0 if totals is None else totals.records

    def records_since(self, pipeline: str, query: str, *, since: float) -> int:
        """Input records of a query's batches that finished at or after `since`."""
        return self._sum(BatchRow.records, pipeline, query, since)

    def dead_letters(self, pipeline: str, query: str, *, since: float) -> int:
        """The number of dead letters in a query's recorded batches that finished at or after `since`."""
        return self._sum(BatchRow.dead_letters, pipeline, query, since)

    def _sum(self, column: Mapped[int], pipeline: str, query: str, since: float) -> int:
        with self._session() as session:
            mine = (_batches_of(session, pipeline), BatchRow.query == query, BatchRow.finished_at >= since)
            return int(session.scalar(select(func.sum(column)).where(*mine)) or 0)

    def last_batches(self, pipeline: str, query: str, *, limit: int = 200) -> list[BatchRow]:
        """The newest batches of a query, newest first."""
        with self._session() as session:
            mine = select(BatchRow).where(_batches_of(session, pipeline), BatchRow.query == query)
            return list(session.scalars(mine.order_by(BatchRow.id.desc()).limit(limit)))

    def first_batch(self, pipeline: str, query: str, *, after: int) -> BatchRow | None:
        """The metrics row of a query's earliest batch with a number above `after`, among the rows not yet pruned."""
        with self._session() as session:
            mine = (_batches_of(session, pipeline), BatchRow.query == query, BatchRow.batch > after)
            return session.scalars(select(BatchRow).where(*mine).order_by(BatchRow.id).limit(1)).first()

    def batches_around(self, pipeline: str, moment: float) -> tuple[float | None, float | None]:
        """When the pipeline's last batch before this Unix time finished, and when its first one after it did."""
        finished = BatchRow.finished_at
        with self._session() as session:
            mine = _batches_of(session, pipeline)
            before = session.scalar(select(func.max(finished)).where(mine, finished < moment))
            return before, session.scalar(select(func.min(finished)).where(mine, finished >= moment))

    def newest_batches(self, pipeline: str | None = None) -> list[BatchRow]:
        """The newest batch of each query, of one pipeline or of all.

        For all, no definition is read, so a dropped pipeline counts until the next of its name finishes a batch.
        """
        newest = select(func.max(BatchRow.id)).group_by(BatchRow.pipeline, BatchRow.query)
        with reading(self.engine) as session:
            if pipeline is None:
                counted = (BatchRow.pipeline == TotalsRow.pipeline) & (BatchRow.id >= TotalsRow.first_batch_id)
                newest = newest.join_from(BatchRow, TotalsRow, counted)
            else:
                newest = newest.where(_batches_of(session, pipeline))
            return list(session.scalars(select(BatchRow).where(BatchRow.id.in_(newest)).order_by(BatchRow.query)))

    def all_records(self) -> dict[str, int]:
        """The number of input records that each pipeline has processed since its deploy.

        It reads no pipeline definition.
        """
        with reading(self.engine) as session:
            return {row.pipeline: row.records for row in session.scalars(select(TotalsRow))}

    def add_recovery(self, pipeline: str, cause: str, plan: dict[str, Any]) -> None:
        """Record a task's recovery. Rows older than the last `ROWS_KEPT` are deleted."""
        row = RecoveryRow(pipeline=pipeline, cause=cause, plan=plan, finished_at=time.time())
        with self._session() as session:
            session.add(row)
            session.flush()
            if row.id % _ROWS_GO == 0:
                session.execute(delete(RecoveryRow).where(RecoveryRow.id <= row.id - ROWS_KEPT))

    def recoveries(self, pipeline: str, *, since: float = 0.0) -> list[RecoveryRow]:
        """The recoveries that finished at or after `since` (Unix seconds), oldest first."""
        wanted = select(RecoveryRow).where(RecoveryRow.pipeline == pipeline, RecoveryRow.finished_at >= since)
        with self._session() as session:
            return list(session.scalars(wanted.order_by(RecoveryRow.id)))


def _require_assigned(session: Session, pipeline: str, agent: str) -> None:
    """Raise `Fenced` if the pipeline belongs to another agent. If it has none, as in a new database, assign it."""
    assigned = session.get(AssignmentRow, pipeline)
    if assigned is None:
        session.add(AssignmentRow(pipeline=pipeline, agent=agent))
    elif assigned.agent != agent:
        raise Fenced("the pipeline has moved to another agent", pipeline=pipeline, agent=assigned.agent)


def _deployed_at(session: Session, pipeline: str) -> float | None:
    """When the pipeline was deployed; None without a readable definition."""
    try:
        return float(Snapshot(session.connection()).get(PIPELINE, pipeline)["deployed_at"])
    except KeyError, TypeError, ValueError:
        return None


def _totals(session: Session, pipeline: str) -> TotalsRow | None:
    """The pipeline's row of running totals over its batches; None if missing or from an earlier deployment."""
    totals = session.get(TotalsRow, pipeline)
    return totals if totals is not None and _deployed_at(session, pipeline) in (None, totals.deployed_at) else None


def _batches_of(session: Session, pipeline: str) -> ColumnElement[bool]:
    totals = _totals(session, pipeline)
    return false() if totals is None else (BatchRow.pipeline == pipeline) & (BatchRow.id >= totals.first_batch_id)


# Drivers repeat the following statements all the time, and building one costs more than running it.
_ADD_RECORDS = (
    update(TotalsRow)
    .where(TotalsRow.pipeline == bindparam("name"), TotalsRow.deployed_at == bindparam("deployment"))
    .values(records=TotalsRow.records + bindparam("added"))
)
_FIRST_BATCH = select(TotalsRow.first_batch_id).where(TotalsRow.pipeline == bindparam("name")).scalar_subquery()
_LATE_TOTAL = (
    select(BatchRow.late_total)
    .where(BatchRow.pipeline == bindparam("name"), BatchRow.query == bindparam("query"))
    .where(BatchRow.id.between(_FIRST_BATCH, bindparam("last_id")))
    .order_by(BatchRow.id.desc())
    .limit(1)
)


@lru_cache
def _driver_update(**where: object) -> Update:
    return update(DriverRow).filter_by(**where).where(DriverRow.state != DEAD)


@lru_cache
def _lease_renewal(**where: object) -> Update:
    return _driver_update(**where).values(renewals=DriverRow.renewals + 1)


def _add_to_totals(session: Session, row: BatchRow, deployed_at: float | None) -> None:
    if deployed_at is None:
        deployed_at = _deployed_at(session, row.pipeline) or 0.0
    parameters = {"name": row.pipeline, "deployment": deployed_at, "added": row.records}
    if session.connection().execute(_ADD_RECORDS, parameters).rowcount:
        return
    # The driver of a dropped pipeline may report its last batch after the name was deployed again.
    if _deployed_at(session, row.pipeline) in (None, deployed_at):
        session.merge(
            TotalsRow(pipeline=row.pipeline, deployed_at=deployed_at, first_batch_id=row.id, records=row.records)
        )


def _late_before(session: Session, row: BatchRow) -> int:
    """The late records of the query's batches before this one, since the deploy."""
    return session.scalar(_LATE_TOTAL, {"name": row.pipeline, "query": row.query, "last_id": row.id - 1}) or 0


def _start_time(now: float, deployed_at: float) -> float:
    """The start time to record for a driver: `now`, or just before `deployed_at` if that is in the future.

    A clock skew of up to a week shrinks to at most a minute, and the order of start times is preserved.
    """
    return max(now, deployed_at - max(0.0, deployed_at - now) / _AHEAD)


def definition_of(
    name: str, body: PipelineBody, desired: dict[str, Any] | None, authenticity: Authenticity = Authenticity.AUTHENTIC
) -> PipelineDefinition:
    """The pipeline that has this stored definition and desired state."""
    desired = desired or {}
    return PipelineDefinition(
        name=name,
        sql=body["sql"],
        sources=body["sources"],
        queries=body["queries"],
        deployed_at=body["deployed_at"],
        desired=desired.get("state", STOPPED),
        origin=body.get("origin", ""),
        script=body.get("script"),
        revision=revision_of(body),
        revisions=revisions_of(body),
        owners=tuple(desired.get("owners", ())),
        start_schedule=desired.get("start_schedule"),
        generation=generation_of(body),
        next_queries=tuple(pending_entries(body)),
        resumes=RESUMES in desired,
        rewind=desired.get(REWIND),
        checkpoints=uses_of(body.get("script"), desired),
        awaits_undo=AWAITS_UNDO in desired and desired.get("state") == STOPPED,
        undone_rows=desired.get(UNDONE_ROWS, {}),
        authenticity=authenticity,
    )
