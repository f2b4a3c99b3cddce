"""Stops the drivers of a rewind's pipelines and starts them again, side by side."""

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial

import structlog

from ops.drivers import control
from ops.machine.environment import Progress
from ops.undo.attempt import Attempt
from pipelines.admin.stages import abort_open
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.registry import RUNNING, PipelineDefinition, Registry
from pipelines.scripts.deployment.lineage import started_queries
from pipelines.spark.background import run_in_background
from statestore.errors import RollforwardError, Unavailable

log = structlog.get_logger()


def stop_all(
    settings: Settings, registry: Registry, rows: Sequence[PipelineDefinition], attempt: Attempt, on_progress: Progress
) -> None:
    """Stop the pipelines that the `attempt` holds, and abort their open transactions. `rows` are as they were checked."""
    names = [row.name for row in rows]
    on_progress(", ".join(names), "stopping after the current batch")
    attempt.require_newest()
    stops = _side_by_side(lambda name: control.end_running(settings, registry, name, on_progress=on_progress), names)
    for stop in stops.values():
        stop.result()
    attempt.require_newest()
    for row in rows:
        if started_queries(registry.pipeline(row.name)) != started_queries(row):
            hint = "repeat the command"
            raise Unavailable("the script has started another query during the check", pipeline=row.name, hint=hint)
        abort_open(deployed_stages(row), settings)


def launch_wanted(
    settings: Settings, registry: Registry, pipelines: Sequence[str], on_progress: Progress
) -> dict[str, Future[int | None]]:
    """The outcome of each launch: the driver's pid, or None if the pipeline is not marked as running."""

    def launch(name: str) -> int | None:
        if registry.pipeline(name).desired != RUNNING:
            return None
        on_progress(name, "starting")
        return control.launch(settings, registry, name, on_progress=_on_change(name, on_progress))

    return _side_by_side(launch, pipelines, finishes=False)


def _on_change(pipeline: str, on_progress: Progress) -> Progress:
    """Shows what is new of one pipeline, since several report in turn."""
    shown = set[tuple[str, str]]()

    def show(step: str, detail: str) -> None:
        if (step, detail) not in shown:
            shown.add((step, detail))
            on_progress(f"{pipeline} {step}", detail)

    return show


def _side_by_side[Result](
    work: Callable[[str], Result], pipelines: Sequence[str], *, finishes: bool = True
) -> dict[str, Future[Result]]:
    """The finished work for each pipeline. With `finishes`, even an interruption waits for it."""
    futures = {name: run_in_background(name, partial(work, name)) for name in pipelines}
    try:
        wait(futures.values())
    except KeyboardInterrupt:
        if finishes:
            wait(futures.values())
        raise
    return futures


@contextmanager
def releasing_on_error(
    settings: Settings, registry: Registry, attempt: Attempt, rows: Sequence[PipelineDefinition], on_progress: Progress
) -> Iterator[None]:
    """After an error, Ctrl-C or SIGTERM in the block, start the pipelines again unless something has been changed."""
    try:
        with _interruptible():
            yield
    except (Exception, KeyboardInterrupt) as error:
        # An interruption may have come while the metastore accepted the beginning.
        if attempt.has_begun or isinstance(error, KeyboardInterrupt):
            attempt.give_up()
            _resume(settings, registry, [each.name for each in rows], on_progress)
        raise


@contextmanager
def _interruptible() -> Iterator[None]:
    """Let SIGTERM act like Ctrl-C, also in a Dagster run, which has its own exception for both."""
    is_main = threading.current_thread() is threading.main_thread()
    numbers = [each for each in (signal.SIGINT, signal.SIGTERM) if is_main and signal.getsignal(each) != signal.SIG_IGN]
    before = {number: signal.signal(number, signal.default_int_handler) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _resume(settings: Settings, registry: Registry, pipelines: Sequence[str], on_progress: Progress) -> None:
    if registry.pipeline(leader := pipelines[0]).rewind is not None:
        log.error("the rewind is unfinished", pipeline=leader, hint=f"finish it with `rollforward rewind {leader}`")
        return
    for pipeline, launch in launch_wanted(settings, registry, pipelines, on_progress).items():
        try:
            launch.result()
        except RollforwardError as error:
            log.error("could not start the pipeline again", pipeline=pipeline, error=str(error))
