"""`start`, `stop`, `run`, `logs`: a pipeline's driver, detached or in the foreground."""

import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from ops.cli.context import settings_of_here
from ops.cli.dead_letter_counts import letters_text
from ops.cli.options import Json, PipelineName
from ops.machine.registry import registry_of
from ops.terminal.output import answer, log_to_stderr, note, progress, say

if TYPE_CHECKING:
    from pipelines.config.settings import Settings

_FOLLOW_S, _FOLLOW_AGENT_S = 0.2, 1.0


def register(app: typer.Typer) -> None:
    """Add the `start`, `stop`, `run` and `logs` commands to the CLI."""
    app.command(
        epilog="[bold]rollforward start flights[/]\n\nThe driver keeps running after this command exits. The local stack, an agent or Dagster restarts it "
        "after a failure, until you run [bold]rollforward stop[/]."
    )(start)
    app.command(epilog="[bold]rollforward stop flights --timeout 120[/]")(stop)
    app.command(
        epilog="[bold]rollforward run flights --until-end[/]\n\nIf a driver is already running, this one fences it: the old "
        "driver exits, and no record is counted twice."
    )(run)
    app.command(epilog="[bold]rollforward logs flights -f[/]")(logs)


AcceptLoss = Annotated[
    bool,
    typer.Option(
        "--accept-loss",
        help="Continue although source records were deleted before they were read, or truncated away after it. The next batch records the lost offsets.",
    ),
]


def start(
    pipeline: PipelineName,
    accept_loss: AcceptLoss = False,
    json: Json = False,
    agent: Annotated[
        str,
        typer.Option(
            help="Run it under this agent, and move it there if another runs it. Default: its own agent, or else the least "
            "loaded one.",
            show_default=False,
        ),
    ] = "",
) -> None:
    """Start a pipeline in the background and keep it running."""
    from ops.drivers import control

    settings = settings_of_here()
    with registry_of(settings) as registry, progress(f"Starting {pipeline}") as on_progress:
        pid = control.start(settings, registry, pipeline, accept_loss=accept_loss, agent=agent, on_progress=on_progress)
        has_finished = control.status(registry, pipeline).state == "finished"
    if json:
        answer({"pipeline": pipeline, "pid": pid, "state": "finished" if has_finished else "running"})
    elif has_finished:
        say(f"Pipeline {pipeline} has run and finished. See its output with: rollforward logs {pipeline}")
    else:
        say(
            f"Pipeline {pipeline} is running (driver {pid}). Watch it with: rollforward top, or rollforward logs {pipeline} -f"
        )


def stop(
    pipeline: PipelineName,
    timeout: Annotated[
        float, typer.Option(min=0, help="Seconds to wait for the current batch before the driver is killed.")
    ] = 60.0,
    json: Json = False,
) -> None:
    """Stop a pipeline after its current batch. It stays stopped until you start it."""
    from ops.drivers import control
    from pipelines.metastore.progress import Trouble

    settings = settings_of_here()
    with registry_of(settings) as registry, progress(f"Stopping {pipeline}") as on_progress:
        registry.pipeline(pipeline)
        on_progress("driver", "finishing the current batch")
        stopped = control.stop(settings, registry, pipeline, timeout_s=timeout)
        seen = control.status(registry, pipeline)
    if stopped and seen.trouble == Trouble.NO_POINTS:
        note(f"warning: {seen.error}. A rewind to now would take an earlier point.")
    if json:
        answer({"pipeline": pipeline, "stopped": stopped})
    else:
        say(f"Pipeline {pipeline} is stopped." if stopped else f"Pipeline {pipeline} was not running.")


def run(
    pipeline: PipelineName,
    until_end: Annotated[
        bool, typer.Option("--until-end", help="Process the records that exist now, print a JSON summary, and exit.")
    ] = False,
    accept_loss: AcceptLoss = False,
) -> None:
    """Run a pipeline in the foreground, until Ctrl-C.

    The pipeline is marked as running meanwhile. If it was stopped before, it is marked as stopped again afterwards,
    unless it was started in between.
    """
    from ops.drivers import control
    from ops.machine.environment import with_jars, with_spark

    settings = settings_of_here()
    settings.kafka_config()
    with registry_of(settings) as registry:
        row = registry.pipeline(pipeline)
        driver = registry.driver(pipeline)
        if driver is not None and control.is_alive(driver):
            note(f"driver {driver.pid} is already running; this one takes over and fences it")
    with progress(f"Preparing {pipeline}") as on_progress:
        settings = with_jars(with_spark(settings, on_progress), row, on_progress)
    settings = settings.model_copy(update={"accept_loss": accept_loss or settings.accept_loss})
    _log_to_stderr()
    with _exclusive_stdout() as stdout:
        from pipelines.run import run_pipeline

        with _marked_running(pipeline, settings):
            summary = run_pipeline(pipeline, settings, until_end=until_end)
        if until_end:
            stdout.write(json.dumps(summary) + "\n")
    if count := summary["dead_letters"]:
        note(f"this run made {letters_text(pipeline, count, summary['dead_letter_reasons'])}")
    if row.script is not None:
        # Python would wait for the threads that the script has left running.
        os._exit(0)


@contextmanager
def _marked_running(pipeline: str, settings: Settings) -> Iterator[None]:
    """Mark the pipeline as running during the block, and restore its previous desired state afterwards.

    Without that mark, the driver would exit at once or be stopped by Dagster. The pipeline stays marked as running if
    someone starts it in the meantime. It also does if this process is killed, and Dagster then recovers it as after any
    driver crash.
    """
    from pipelines.metastore.embedded import set_desired_state
    from pipelines.metastore.foreground_marker import foreground_marker
    from pipelines.metastore.registry import RUNNING
    from statestore.errors import Fenced

    with foreground_marker(settings.home, pipeline) as has_marker:
        with registry_of(settings) as registry:
            was_stopped = set_desired_state(pipeline, RUNNING, settings, registry, for_now=True)
        try:
            yield
        except Fenced:
            # Leave it marked as running for the driver that has taken over.
            was_stopped = False
            raise
        finally:
            if was_stopped and has_marker():
                _stop_again(pipeline, settings)


def _stop_again(pipeline: str, settings: Settings) -> None:
    """Mark the pipeline as stopped after `run`.

    Errors are only printed, so that they do not hide the run's own error.
    """
    from sqlalchemy.exc import SQLAlchemyError

    from pipelines.metastore.checkpoint_uses import Cause
    from pipelines.metastore.embedded import set_desired_state
    from pipelines.metastore.registry import STOPPED
    from statestore.errors import RollforwardError

    try:
        with registry_of(settings) as registry:
            set_desired_state(pipeline, STOPPED, settings, registry, cause=Cause.FINISH)
    except (RollforwardError, SQLAlchemyError, OSError) as error:
        note(f"could not mark pipeline {pipeline} as stopped: {error}; run `rollforward stop {pipeline}`")


@contextmanager
def _exclusive_stdout() -> Iterator[IO[str]]:
    """Yield the real stdout, and redirect everything else to stderr, including the output of the JVM and child
    processes.
    """
    sys.stdout.flush()
    with os.fdopen(os.dup(1), "w") as mine:
        os.dup2(2, 1)
        try:
            yield mine
            mine.flush()
        finally:
            sys.stdout.flush()
            os.dup2(mine.fileno(), 1)


def _log_to_stderr() -> None:
    from statestore.runtime import logs

    if sys.stderr.isatty():
        log_to_stderr()
    else:
        logs.json_to_stderr()


def logs(
    pipeline: PipelineName,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines, until Ctrl-C.")] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", min=0, help="Number of most recent lines to print first.")
    ] = 50,
) -> None:
    """Print the log of a pipeline's background driver. While your code is failing, its traceback comes first."""
    from ops.drivers import control
    from pipelines.metastore.stored_failure import stored_failure
    from statestore.errors import InvalidInput

    settings = settings_of_here()
    with registry_of(settings, reads_only=True) as registry:
        failure = stored_failure(registry.driver(pipeline), registry.pipeline(pipeline).deployed_at)
    if failure is not None and failure.error is not None and failure.error.frames:
        # In the log, Spark's stack traces may have pushed it out of the last lines.
        say(failure.error.traceback)
    path = control.driver_log(settings, pipeline)
    if settings.agent:
        _print_agents_log(settings, pipeline, lines=lines, follow=follow)
        return
    if not path.exists():
        raise InvalidInput(
            "no log: the pipeline was never started on this machine",
            pipeline=pipeline,
            hint=f"run `rollforward start {pipeline}`",
        )
    _print_log(path, lines=lines, follow=follow)


def _print_agents_log(settings: Settings, pipeline: str, *, lines: int, follow: bool) -> None:
    from ops.drivers import driver_logs
    from statestore.errors import InvalidInput

    found = driver_logs.read(settings, pipeline, lines=lines)
    if found is None:
        hint = f"run `rollforward start {pipeline}`"
        raise InvalidInput(
            "no log: the pipeline's agent never started it", pipeline=pipeline, agent=settings.agent, hint=hint
        )
    say(found.text, end="")
    while follow:
        time.sleep(_FOLLOW_AGENT_S)
        found = driver_logs.read(settings, pipeline, offset=found.offset) or driver_logs.Excerpt("", 0)
        say(found.text, end="")


def _print_log(path: Path, *, lines: int, follow: bool) -> None:
    from collections import deque

    from ops.drivers.driver_logs import rotated_tail

    with path.open(encoding="utf-8", errors="replace") as file:
        found = deque(file, maxlen=lines)
        say(rotated_tail(path, lines - len(found)) + "".join(found), end="")
        while follow:
            added = file.read()
            if added:
                say(added, end="")
            elif os.fstat(file.fileno()).st_size < os.lseek(file.fileno(), 0, os.SEEK_CUR):
                # The file was truncated by a rotation: continue from its start.
                file.seek(0)
            else:
                time.sleep(_FOLLOW_S)
