"""What an agent does for each kind of request, with its own settings.

Every action may run twice, because a restarted agent repeats the requests that have no answer. It may also run long
after it was requested, so those that change something first check that they still apply.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from sqlalchemy.exc import SQLAlchemyError

from infra.errors import InfraError
from ops.actions import drop, old_stores
from ops.actions.recovery_plans import plans_of
from ops.actions.snapshots import take_all
from ops.actions.verification import verify_pipeline
from ops.agent.watcher import kill_leftovers
from ops.doctor.dependencies import dependencies
from ops.drivers import control, driver_logs
from ops.drivers.claims import carrying_out
from ops.machine.environment import Progress
from ops.mailbox import tables
from ops.mailbox.tables import RequestRow
from ops.observability import top
from ops.operations.work import Work
from ops.scripts.export_state import export_state
from ops.undo.plan import Request
from pipelines.config.names import require_name
from pipelines.config.settings import Settings
from pipelines.metastore.agents import find_assignment
from pipelines.metastore.database import unavailable
from pipelines.metastore.registry import FINISHED, RUNNING, Registry
from statestore.errors import FormatUnsupported, InvalidInput, RollforwardError, Unavailable, text_of


@dataclass(frozen=True)
class Call:
    """A request that the agent, which runs operations for remote callers, is carrying out.

    Its `settings` name no agent, so the action runs on this machine and is not forwarded again.
    """

    settings: Settings
    registry: Registry
    request: RequestRow
    on_progress: Progress

    @property
    def pipeline(self) -> str:
        """The pipeline's name, validated so that it is safe in a file path."""
        return require_name(self.request.pipeline, "pipeline")

    def work(self, request_id: str = "") -> Work:
        """What an operation runs with on this machine."""
        return Work(self.settings, self.registry, self.pipeline, self.on_progress, id=request_id)


def perform(call: Call) -> Any:
    """Run the operation that a caller asked the agent for, and return its JSON-serializable result."""
    action = _ACTIONS.get(call.request.action)
    if action is None:
        hint = "run the same version of Rollforward everywhere"
        raise FormatUnsupported("the agent does not know this request", request=call.request.action, hint=hint)
    return action(call, **call.request.arguments)


def describe(error: Exception, agent: str) -> dict[str, Any]:
    """Serialize an error, so that the client can raise one of the same class."""
    if isinstance(error, SQLAlchemyError):
        error = unavailable(error)
    elif isinstance(error, InfraError):
        error = Unavailable(str(error).removesuffix(f" hint: {error.hint}"), hint=error.hint)
    if not isinstance(error, RollforwardError):
        cause = f"{type(error).__name__}: {text_of(error)}"
        error = Unavailable("the agent failed at the request", error=cause, hint="see the agent's log")
    kind = next(each.__name__ for each in type(error).__mro__ if each.__module__ == RollforwardError.__module__)
    fields = {name: value if isinstance(value, int | float) else str(value) for name, value in error.fields.items()}
    return {"kind": kind, "message": error.message, "hint": error.hint, "fields": {**fields, "agent": agent}}


def _launch(call: Call, *, timeout_s: float, accept_loss: bool, restart: int | None = None) -> int:
    with carrying_out(call.settings, call.registry, restart):
        return _launch_if_wanted(call, timeout_s, accept_loss)


def _launch_if_wanted(call: Call, timeout_s: float, accept_loss: bool) -> int:
    registry, name = call.registry, call.pipeline
    desired, driver = registry.pipeline(name).desired, registry.driver(name)
    if desired != RUNNING:
        # A script marks its pipeline as stopped when it ends.
        if driver is not None and driver.state == FINISHED and driver.heartbeat_at >= call.request.asked_at:
            return driver.pid
        raise Unavailable("the pipeline was stopped before its driver was started", pipeline=name)
    assigned = find_assignment(registry.engine, name)
    if assigned is not None and assigned.agent != call.request.agent:
        raise Unavailable("the pipeline has moved", pipeline=name, to=assigned.agent, hint="repeat the command")
    kill_leftovers(registry, name)
    return control.launch(
        call.settings, registry, name, timeout_s=timeout_s, accept_loss=accept_loss, on_progress=call.on_progress
    )


def _end(call: Call, *, started_at: float, timeout_s: float, claim: int | None = None) -> bool:
    with carrying_out(call.settings, call.registry, claim):
        driver = call.registry.driver(call.pipeline)
        if driver is None or driver.started_at != started_at:
            return False
        return control.end_driver(call.registry, call.pipeline, timeout_s=timeout_s)


def _log(call: Call, *, lines: int, offset: int | None) -> dict[str, Any] | None:
    found = driver_logs.read(call.settings, call.pipeline, lines=lines, offset=offset)
    return None if found is None else asdict(found)


def _metrics(call: Call) -> tuple[str, str]:
    return top.scrape(control.status(call.registry, call.pipeline).metrics_url)


def _plan(call: Call, *, request_timeout_s: float) -> list[dict[str, Any]]:
    settings = call.settings.model_copy(update={"request_timeout_s": request_timeout_s})
    return plans_of(call.registry.pipeline(call.pipeline), settings, call.on_progress)


def _verify(call: Call, **how: Any) -> dict[str, Any]:
    return asdict(verify_pipeline(call.registry.pipeline(call.pipeline), call.settings, call.on_progress, **how))


def _snapshot(call: Call) -> list[dict[str, Any]]:
    return take_all(call.registry, call.pipeline, call.on_progress)


def _export(call: Call, *, query: str | None, location: str) -> dict[str, Any]:
    return export_state(call.settings, call.registry, call.pipeline, query, location, call.on_progress)


def _preview(call: Call, *, sent: dict[str, Any]) -> dict[str, Any]:
    # Imported late, like the next four, so that an agent loads the engine only when it needs it.
    from ops.scripts.preview import preview_sent

    return preview_sent(call.pipeline, sent, call.settings, call.registry, call.on_progress)


def _plan_rewind(call: Call, **request: Any) -> dict[str, Any]:
    from ops.operations.rewind import Rewind

    return Rewind(Request(**request)).plan(call.work()).to_json()


def _rewind(call: Call, *, request_id: str, previewed: int | None = None, **request: Any) -> dict[str, Any]:
    from ops.operations.rewind import Rewind

    return Rewind(Request(**request)).run_for_caller(call.work(request_id), previewed).to_json()


def _abandon_rewind(call: Call) -> bool:
    from ops.operations.rewind import abandon

    return abandon(call.work())


def _plan_recovery(call: Call, *, batches: list[tuple[str, int]]) -> dict[str, Any]:
    from ops.undo.recover import query_plans

    plans, remains = query_plans(call.settings, call.registry, call.pipeline, dict(batches), call.on_progress)
    return {"queries": [each.to_json() for each in plans], "remains": remains}


def _delete(call: Call) -> None:
    if call.registry.find(call.pipeline) is not None:
        raise InvalidInput("a pipeline of this name is deployed, so its files are kept", pipeline=call.pipeline)
    drop.delete_folders(call.settings, call.pipeline)


def _delete_old(call: Call) -> None:
    old_stores.delete_here(call.settings, call.registry, call.pipeline)


def _doctor(call: Call) -> list[dict[str, str | None]]:
    return [finding.to_json() for finding in dependencies(call.settings)]


_ACTIONS: dict[str, Callable[..., Any]] = {
    tables.LAUNCH: _launch,
    tables.END: _end,
    tables.LOG: _log,
    tables.METRICS: _metrics,
    tables.PLAN: _plan,
    tables.VERIFY: _verify,
    tables.SNAPSHOT: _snapshot,
    tables.EXPORT: _export,
    tables.PREVIEW: _preview,
    tables.PLAN_REWIND: _plan_rewind,
    tables.REWIND: _rewind,
    tables.ABANDON_REWIND: _abandon_rewind,
    tables.PLAN_RECOVERY: _plan_recovery,
    tables.DELETE: _delete,
    tables.DELETE_OLD: _delete_old,
    tables.DOCTOR: _doctor,
}
