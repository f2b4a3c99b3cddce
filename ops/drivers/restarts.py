"""The history of attempts to restart failed drivers, and the limits on such attempts.

Agents, the local stack's watcher and Dagster's recovery runs all record their attempts here, so they share one limit.
Attempts back off exponentially from `BACKOFF_FIRST_S` to `BACKOFF_MAX_S`, and end after `RUNS_MAX`. The count starts
again when a driver has run for `STEADY_S`, or the pipeline is stopped.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress

from sqlalchemy import BigInteger, Boolean, Double, Engine, Integer, String, Text, delete, select, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Mapped, Session, mapped_column

from pipelines.metastore.database import Base, execute_alone, writing
from pipelines.metastore.registry import PipelineDefinition, Registry
from statestore.errors import text_of

BACKOFF_FIRST_S = 5.0
BACKOFF_MAX_S = 300.0
STEADY_S = 60.0
RUNS_MAX = 10
DAGSTER = "Dagster"
_ROWS_KEPT = 1_000
# Outages that can end by themselves. They are retried forever, at the maximum backoff.
_EXTERNAL_OUTAGE = re.compile(
    "kafka does not answer|object storage|no store server (answers|is responding)|store server is not running"
)


def backoff_s(runs: int) -> float:
    """How long to wait after `runs` attempts that did not lead to a steady driver."""
    return 0.0 if runs == 0 else min(BACKOFF_FIRST_S * 2.0 ** min(runs - 1, 30), BACKOFF_MAX_S)


def is_given_up(runs: int, cause: str) -> bool:
    """Whether a pipeline that still fails with this cause after `runs` attempts is left to an operator."""
    return runs >= RUNS_MAX and not _EXTERNAL_OUTAGE.search(cause)


class RestartRow(Base):
    """One attempt of `actor` to replace a failed driver. `log` is the end of that driver's log.

    `ended_at` is when the new driver was running, or had failed with `error`. `counts` is cleared when the attempt no
    longer counts towards the limits. `reported` is set once a Dagster run shows it.
    """

    __tablename__ = "restarts"
    id: Mapped[int] = mapped_column(BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=True)
    pipeline: Mapped[str] = mapped_column(String(100))
    deployed_at: Mapped[float] = mapped_column(Double)
    attempt: Mapped[int] = mapped_column(Integer)
    actor: Mapped[str] = mapped_column(String(400))
    cause: Mapped[str] = mapped_column(Text)
    log: Mapped[str] = mapped_column(Text, default="")
    detected_at: Mapped[float] = mapped_column(Double)
    ended_at: Mapped[float | None] = mapped_column(Double, default=None)
    error: Mapped[str] = mapped_column(Text, default="")
    counts: Mapped[bool] = mapped_column(Boolean, default=True)
    reported: Mapped[bool] = mapped_column(Boolean, default=False)

    def allows_next(self, cause: str) -> bool:
        """Whether the limits allow another restart now, after this one, of a driver that failed with `cause`."""
        due = (self.ended_at or self.detected_at) + backoff_s(self.attempt)
        return time.time() >= due and not is_given_up(self.attempt, cause)


class Restarts:
    """Reads and writes the history of driver restarts in the metastore's database."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def begin(self, pipeline: PipelineDefinition, actor: str, cause: str, log: str = "") -> int:
        """Record the pipeline's next restart attempt, and return its id. Dagster's own need no further report."""
        # PostgreSQL cannot store a NUL character, which a crash can leave in a log.
        texts = {"actor": actor, "cause": cause, "log": log.replace("\0", "")}
        mine = {"pipeline": pipeline.name, "deployed_at": pipeline.deployed_at}
        with writing(self._engine) as connection, Session(connection) as session:
            counted = select(RestartRow.attempt).filter_by(**mine, counts=True).order_by(RestartRow.id.desc())
            attempt = (session.scalar(counted.limit(1)) or 0) + 1
            row = RestartRow(**mine, **texts, attempt=attempt, detected_at=time.time(), reported=actor == DAGSTER)
            session.add(row)
            session.flush()
            session.execute(delete(RestartRow).where(RestartRow.id <= row.id - _ROWS_KEPT))
            return row.id

    def end(self, number: int, error: str = "") -> None:
        """Record that the restart attempt with this id has a running driver, or has failed with `error`."""
        values = {"ended_at": time.time(), "error": error.replace("\0", "")}
        execute_alone(self._engine, update(RestartRow).filter_by(id=number).values(values))

    def counted(self) -> dict[str, RestartRow]:
        """Each pipeline's latest restart attempt that still counts towards the limits."""
        with Session(self._engine) as session:
            rows = session.scalars(select(RestartRow).filter_by(counts=True).order_by(RestartRow.id))
            return {row.pipeline: row for row in rows}

    def reset(self, latest: RestartRow) -> None:
        """Stop counting a pipeline's restart attempts, up to this one, towards the limits."""
        earlier = update(RestartRow).where(RestartRow.pipeline == latest.pipeline, RestartRow.id <= latest.id)
        execute_alone(self._engine, earlier.values(counts=False))

    def unreported(self) -> dict[tuple[str, float], list[RestartRow]]:
        """The restarts that no Dagster run shows yet, oldest first, by pipeline name and deployment time."""
        found = defaultdict(list)
        with Session(self._engine) as session:
            for row in session.scalars(select(RestartRow).filter_by(reported=False).order_by(RestartRow.id)):
                found[row.pipeline, row.deployed_at].append(row)
        return found

    def mark_reported(self, rows: Iterable[RestartRow]) -> None:
        """Record that a Dagster run shows these restarts."""
        shown = update(RestartRow).where(RestartRow.id.in_([row.id for row in rows]))
        execute_alone(self._engine, shown.values(reported=True))


def launch_recorded(registry: Registry, restart: int | None, launch: Callable[[], int]) -> int:
    """Call `launch`, which starts a driver, and store its outcome in the restart attempt with this id, if any."""
    error = ""
    try:
        return launch()
    except Exception as raised:
        error = text_of(raised) or type(raised).__name__
        raise
    finally:
        if restart is not None:
            with suppress(SQLAlchemyError):
                Restarts(registry.engine).end(restart, error)
