"""An agent's heartbeat and requests, as rows in the shared database.

A request is open until the agent stores its answer, so a restarted agent finds everything that its predecessor left
unfinished. The caller deletes the row once it has read the answer.
"""

import os
import socket
import time
from collections.abc import Sequence
from functools import cached_property
from typing import Any

from sqlalchemy import JSON, BigInteger, Double, Engine, Integer, String, delete, select, update
from sqlalchemy.orm import Mapped, Session, mapped_column

from pipelines.host.processes import runs, started_of
from pipelines.metastore.agents import AgentRow, AssignmentRow, database_time, find_agent, read_agents
from pipelines.metastore.database import Base, execute_alone, reading, writing

LAUNCH, END, LOG, METRICS = "launch", "end", "log", "metrics"
PLAN, VERIFY, SNAPSHOT, DELETE = "plan", "verify", "snapshot", "delete"
DELETE_OLD = "delete-old"
DOCTOR = "doctor"
EXPORT, PREVIEW = "export-state", "preview"
PLAN_REWIND, REWIND, ABANDON_REWIND = "plan-rewind", "rewind", "abandon-rewind"
PLAN_RECOVERY = "plan-recovery"
# How long an unread answer is kept. Its caller may have died.
_ANSWER_KEPT_S = 3600.0
# How long an agent that has neither a heartbeat nor a pipeline is still listed.
_AGENT_KEPT_S = 86_400.0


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


def open_requests(engine: Engine, agents: Sequence[str]) -> list[RequestRow]:
    """The requests to these agents that have no answer, oldest first."""
    if not agents:
        return []
    wanted = select(RequestRow).where(RequestRow.agent.in_(agents), RequestRow.finished_at.is_(None))
    with reading(engine) as session:
        return list(session.scalars(wanted.order_by(RequestRow.id)))


class Mailbox:
    """One agent's heartbeat and requests in the shared database.

    Safe for many threads and processes; every call is one short transaction.
    """

    def __init__(self, engine: Engine, agent: str) -> None:
        self.agent = agent
        self._engine = engine

    def process(self) -> AgentRow | None:
        """The agent's latest process, or None if it has never run with this database."""
        return find_agent(self._engine, self.agent)

    def heartbeat(self, *, stopped: bool = False, group: str = "", url: str = "") -> AgentRow | None:
        """Record that this process is the agent. If another process holds the name, returns that one instead.

        `group` defaults to the agent's name, and `url` is its HTTP endpoint.
        """
        host, pid = socket.gethostname(), os.getpid()
        me = {"name": self.agent, "host": host, "pid": pid}
        now = database_time(self._engine.dialect.name)
        values = {"heartbeat_at": now, "stopped": stopped, "group_name": group or self.agent, "url": url}
        # The usual heartbeat takes no lock, which a host that is cut off would keep from all others.
        if execute_alone(self._engine, update(AgentRow).filter_by(**me, process_started=self._started).values(values)):
            return None
        with writing(self._engine) as connection, Session(connection) as session:
            row = read_agents(session, AgentRow.name == self.agent).get(self.agent)
            if row is not None and row.is_running:
                # A predecessor on this host whose process is gone need not be waited for.
                is_other = row.pid != pid if runs(row.pid, row.process_started) else row.host != host
                if is_other:
                    return row
            session.merge(AgentRow(**me, process_started=self._started, **values))
            session.flush()
        return None

    @cached_property
    def _started(self) -> float:
        return started_of(os.getpid())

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
        return open_requests(self._engine, [self.agent])

    def launching(self) -> set[str]:
        """The pipelines whose drivers the agent has been asked to start."""
        return {request.pipeline for request in self.open_requests() if request.action == LAUNCH}

    def show_progress(self, number: int, step: str, detail: str) -> None:
        """Store the step that the agent has reached in a request's database row, for the caller to show."""
        self._update(number, progress=[step, detail])

    def finish(self, number: int, answer: dict[str, Any]) -> None:
        """Store the agent's answer to a request, which completes it, unless another agent has taken the request over."""
        self._update(number, answer=answer, finished_at=time.time())

    def _update(self, number: int, **values: Any) -> None:
        execute_alone(self._engine, update(RequestRow).filter_by(id=number, agent=self.agent).values(values))

    def remove(self, number: int) -> None:
        """Delete the database row of the agent request with this id."""
        execute_alone(self._engine, delete(RequestRow).filter_by(id=number))

    def remove_old(self) -> None:
        """Delete answers that no caller collected for an hour, and agents without pipelines that left a day ago."""
        execute_alone(self._engine, delete(RequestRow).where(RequestRow.finished_at < time.time() - _ANSWER_KEPT_S))
        has_left = AgentRow.heartbeat_at < database_time(self._engine.dialect.name) - _AGENT_KEPT_S
        execute_alone(self._engine, delete(AgentRow).where(has_left, AgentRow.name.not_in(select(AssignmentRow.agent))))
