"""The words for how a pipeline is doing."""

from enum import StrEnum


class State(StrEnum):
    """Where a pipeline's driver is in its life.

    never started ─► starting ─► recovering ─► running ─► stopping ─► stopped, or finished if a script has ended

    Any live state can lead to `failed`, from which a restart leads to `recovering`.
    """

    NEVER_STARTED = "never started"
    STARTING = "starting"
    RECOVERING = "recovering"
    RUNNING = "running"
    STOPPING = "stopping"
    STOPPED = "stopped"
    FINISHED = "finished"
    FAILED = "failed"


STARTING, RECOVERING, FAILED, NEVER_STARTED = State.STARTING, State.RECOVERING, State.FAILED, State.NEVER_STARTED


class Health(StrEnum):
    """How much attention a pipeline needs, most urgent first."""

    FAILING = "failing"
    WARNING = "warning"
    STOPPED = "stopped"
    OK = "ok"
