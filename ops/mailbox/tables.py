"""Agents and their requests, as rows in the shared database.

A request is open until the agent stores its answer, so a restarted agent finds everything that its predecessor left
unfinished. The caller deletes the row once it has read the answer.
"""

from __future__ import annotations

import os
import socket
import time
from typing import Any

from sqlalchemy import JSON, BigInteger, Boolean, Double, Engine, Executable, Integer, String, delete, select, update
from sqlalchemy.orm import Mapped, Session, mapped_column

from pipelines.host.processes import runs, started_of
from pipelines.metastore.database import Base, writing

LAUNCH, END, LOG, METRICS = "launch", "end", "log", "metrics"
PLAN, VERIFY, SNAPSHOT, DELETE = "plan", "verify", "snapshot", "delete"
SILENT_S = 15.0
# How long an unread answer is kept. Its caller may have died.
_ANSWER_KEPT_S = 3600.0


class AgentRow(Base):
    """The latest process of the agent with this name. `stopped` is set on a clean exit."""

    __tablename__ = "agents"
    name: Mapped[str] = mapped_column(String(100), primary_key=True)
    host: Mapped[str] = mapped_column(String(255))
    pid: Mapped[int] = mapped_column(Integer)
    process_started: Mapped[float] = mapped_column(Double)
    heartbeat_at: Mapped[float] = mapped_column(Double)
    stopped: Mapped[bool] = mapped_column(Boolean)

    @property
    def is_running(self) -> bool:
        """Whether the agent is running: it has not exited cleanly, and its heartbeat is recent."""
        return not self.stopped and time.time() - self.heartbeat_at <= SILENT_S


class RequestRow(Base):
    """The database row of a request for an agent to run an action on a pipeline.

    `progress` is the latest [step, detail]. A finished request's `answer` has a `result` or an `error`.
    """

    __tablename__ = "agent_requests"
    # Ids order the requests, so SQLite must not reuse those of deleted rows.
    __table_args__ = ({"sqlite_autoincrement": True},)
    id: Mapped[int] = mapped_column(BigInteger().with_variant(Integer, "sqlite"), primary_key=True, autoincrement=True)
    agent: Mapped[str] = mapped_column(String(100))
    pipeline: Mapped[str] = mapped_column(String(100))
    action: Mapped[str] = mapped_column(String(20))
    arguments: Mapped[dict[str, Any]] = mapped_column(JSON)
    asked_at: Mapped[float] = mapped_column(Double)
    progress: Mapped[list[str]] = mapped_column(JSON, default=list)
    finished_at: Mapped[float | None] = mapped_column(Double, default=None)
    answer: Mapped[dict[str, Any]] = mapped_column(JSON, default=dict)


class Mailbox:
    """One agent's heartbeat and requests in the shared database.

    Safe for many threads and processes; every call is one short transaction.
    """

    def __init__(self, engine: Engine, agent: str) -> None:
        self.agent = agent
        self._engine = engine

    def process(self) -> AgentRow | None:
        """The agent's latest process, or None if it has never run with this database."""
        with Session(self._engine) as session:
            return session.get(AgentRow, self.agent)

    def heartbeat(self, *, stopped: bool = False) -> AgentRow | None:
        """Record that this process is the agent. If another process holds the name, returns that one instead."""
        host, pid = socket.gethostname(), os.getpid()
        with writing(self._engine) as connection, Session(connection) as session:
            row = session.get(AgentRow, self.agent)
            if row is not None and row.is_running:
                # A predecessor on this host whose process is gone need not be waited for.
                is_other = row.pid != pid if runs(row.pid, row.process_started) else row.host != host
                if is_other:
                    return row
            me = {"host": host, "pid": pid, "process_started": started_of(pid)}
            session.merge(AgentRow(name=self.agent, **me, heartbeat_at=time.time(), stopped=stopped))
            session.flush()
        return None

    def submit(self, action: str, pipeline: str, arguments: dict[str, Any]) -> int:
        """Insert a database row that asks the agent to run `action` on a pipeline, and return the row's id."""
        row = RequestRow(agent=self.agent, pipeline=pipeline, action=action, arguments=arguments, asked_at=time.time())
        with Session(self._engine) as session, session.begin():
            session.add(row)
            session.flush()
            return row.id

    def request(self, number: int) -> RequestRow | None:
        """Read the database row of the agent request with this id; None if there is none."""
        with Session(self._engine) as session:
            return session.get(RequestRow, number)

    def open_requests(self) -> list[RequestRow]:
        """The requests without an answer, oldest first."""
        wanted = select(RequestRow).where(RequestRow.agent == self.agent, RequestRow.finished_at.is_(None))
        with Session(self._engine) as session:
            return list(session.scalars(wanted.order_by(RequestRow.id)))

    def launching(self) -> set[str]:
        """The pipelines whose drivers the agent has been asked to start."""
        return {request.pipeline for request in self.open_requests() if request.action == LAUNCH}

    def show_progress(self, number: int, step: str, detail: str) -> None:
        """Store the step that the agent has reached in a request's database row, for the caller to show."""
        self._write(update(RequestRow).where(RequestRow.id == number).values(progress=[step, detail]))

    def finish(self, number: int, answer: dict[str, Any]) -> None:
        """Store the agent's answer to a request, which completes it."""
        self._write(update(RequestRow).where(RequestRow.id == number).values(answer=answer, finished_at=time.time()))

    def remove(self, number: int) -> None:
        """Delete the database row of the agent request with this id."""
        self._write(delete(RequestRow).where(RequestRow.id == number))

    def remove_unread(self) -> None:
        """Delete the agent requests that finished over an hour ago, and whose callers never collected the answer."""
        self._write(delete(RequestRow).where(RequestRow.finished_at < time.time() - _ANSWER_KEPT_S))

    def _write(self, statement: Executable) -> None:
        with self._engine.begin() as connection:
            connection.execute(statement)
