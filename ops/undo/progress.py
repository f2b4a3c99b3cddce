"""Shows other processes that a rewind is running, and at which step.

The command and its agent each keep a row with a heartbeat, and remove it at their end. So a stale row is one of a killed
process. Nothing is decided by these rows.
"""

import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import structlog
from sqlalchemy import Double, Engine, Executable, String, delete, insert, select, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Mapped, mapped_column

from ops.machine.environment import Progress
from pipelines.metastore.database import Base, execute_alone, reading
from pipelines.metastore.registry import PipelineDefinition

log = structlog.get_logger()
STEPS = ("check", "stop", "check again", "store the plan", "restore", "start")
STALE_S = 30.0
_HEARTBEAT_S = 5.0
_LABELS = {name: f"step {number} of {len(STEPS)}" for number, name in enumerate(STEPS, 1)}


class ProgressRow(Base):
    """One process's part in the rewind that `pipeline` leads. `run_id` is empty unless a Dagster run has begun it."""

    __tablename__ = "undo_progress"
    id: Mapped[str] = mapped_column(String(32), primary_key=True)
    pipeline: Mapped[str] = mapped_column(String(100))
    step: Mapped[str] = mapped_column(String(100))
    run_id: Mapped[str] = mapped_column(String(100))
    heartbeat_at: Mapped[float] = mapped_column(Double)


class UndoProgress(NamedTuple):
    """The last of the `STEPS` that a rewind has reached. Without `is_running`, it was interrupted there."""

    step: str
    run_id: str
    is_running: bool

    @property
    def text(self) -> str:
        """As in `step 5 of 6, restore`."""
        return f"{_LABELS[self.step]}, {self.step}"


def show_step(on_progress: Progress, name: str) -> None:
    """Report that one of the `STEPS` begins."""
    on_progress(_LABELS[name], name)


def leader_of(row: PipelineDefinition) -> str:
    """The pipeline whose rewind holds this one, or else itself."""
    return row.name if row.rewind is None else row.rewind.get("leader", row.name)


@contextmanager
def published(engine: Engine, row: PipelineDefinition, run_id: str, on_progress: Progress) -> Iterator[Progress]:
    """Keep a row for the pipeline's rewind during the block. Gives an `on_progress` that also records its steps."""
    key, pipeline, ended = uuid.uuid4().hex, leader_of(row), threading.Event()
    own, began = update(ProgressRow).filter_by(id=key), time.time()

    def write(statement: Executable) -> None:
        try:
            execute_alone(engine, statement)
        except SQLAlchemyError as error:
            log.warning("could not record the progress of the rewind", pipeline=pipeline, kind=type(error).__name__)

    def beat() -> None:
        while not ended.wait(_HEARTBEAT_S):
            write(own.values(heartbeat_at=time.time()))

    def recording(step: str, detail: str) -> None:
        if _LABELS.get(detail) == step:
            write(own.values(step=detail))
        on_progress(step, detail)

    write(delete(ProgressRow).where(ProgressRow.pipeline == pipeline, ProgressRow.heartbeat_at < time.time() - STALE_S))
    write(insert(ProgressRow).values(id=key, pipeline=pipeline, step=STEPS[0], run_id=run_id, heartbeat_at=time.time()))
    threading.Thread(target=beat, daemon=True, name="undo-progress").start()
    try:
        yield recording
        # An attempt that was killed just before this one is over too.
        write(delete(ProgressRow).where(ProgressRow.pipeline == pipeline, ProgressRow.heartbeat_at < began))
    finally:
        ended.set()
        write(delete(ProgressRow).filter_by(id=key))


def read_progress(engine: Engine, rows: Iterable[PipelineDefinition]) -> dict[str, UndoProgress]:
    """For each of these pipelines, that of the rewind which is running on it, or which was killed and still holds it."""
    stored = defaultdict(list)
    with reading(engine) as session:
        for each in session.scalars(select(ProgressRow)):
            stored[each.pipeline].append(each)
    found = {}
    for row in rows:
        parts = [each for each in stored[leader_of(row)] if each.step in STEPS]
        live = [each for each in parts if each.heartbeat_at >= time.time() - STALE_S]
        killed = [
            each for each in parts if row.rewind is not None and each.heartbeat_at >= row.rewind["began_at"] - STALE_S
        ]
        if shown := live or killed:
            step = max((each.step for each in shown), key=STEPS.index)
            found[row.name] = UndoProgress(step, max(each.run_id for each in parts), is_running=bool(live))
    return found
