"""One side of a preview for one pipeline: runs its script in the sandbox up to the first wait, and then its queries.

The script takes over the process, which must exit afterwards.
"""

import linecache
import os
import shutil
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

from pyspark import SparkConf
from pyspark.sql import DataFrame, SparkSession

from pipelines.compare.preview.case import (
    STEPS,
    Member,
    Output,
    Place,
    QueryRun,
    Reached,
    Replayed,
    Shape,
    Start,
    Task,
    Versions,
)
from pipelines.compare.preview.guard import SandboxGuard
from pipelines.compare.preview.outputs import Outputs
from pipelines.compare.preview.replay import Replay
from pipelines.compare.preview.starts import Starts
from pipelines.config.settings import Settings
from pipelines.delivery.guarantees import sink_ref
from pipelines.host.error_record import EXPRESSION, ErrorRecord, Frame
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import Registry
from pipelines.plan.migration import stage_slots
from pipelines.plan.stage import Stage
from pipelines.script_runtime.hosting.context import ScriptContext
from pipelines.script_runtime.hosting.scratch_files import ScratchFiles
from pipelines.script_runtime.hosting.workers import SIDE_FOLDER
from pipelines.script_runtime.inspection import Inspector
from pipelines.script_runtime.queries.live import LiveQuery
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.keys import streaming_nodes
from pipelines.scripts.compiler.catalyst.sources import logged_sources
from pipelines.scripts.compiler.catalyst.static_tables import has_opaque_side
from pipelines.scripts.compiler.kafka_options import SERVERS
from pipelines.scripts.compiler.lineage import location_of
from pipelines.scripts.compiler.planner import PlannedQuery
from pipelines.scripts.deployment.definition import Packages, Request, Script, SourceKind
from pipelines.scripts.deployment.notices import merged
from pipelines.scripts.spark_state.script import Importing
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.frames import cloned
from pipelines.spark.root_cause import record_of, summary
from pipelines.spark.sandbox import Sandbox, add_agent, isolate_context, isolate_session
from pipelines.spark.tuning import STATE_PARTITIONS
from pipelines.spark.user_frames import current_user_frames, frames_at
from pipelines.tables.net_changes import FileId
from pipelines.tables.writer import Writer
from statestore.errors import RollforwardError

_KAFKA_INPUT = (SourceKind.SUBSCRIBE, SourceKind.ASSIGN, SourceKind.PATTERN)


class _SandboxContext(ScriptContext):
    """Gives the script no Spark context without the `sandbox`."""

    place: Place
    sandbox: Sandbox | None = None

    def launch_jvm(self, options: Mapping[str, str]) -> None:
        if self.sandbox is None:
            place = self.place
            add_agent(self._work)
            super().launch_jvm(options)
            pins = place.scratch / "pins", place.pins.versions, place.pins.times
            self.sandbox = Sandbox(place.scratch, place.folder, *pins)

    def _derby_home(self) -> Path:
        """A folder with a copy of the real database, which only one process can open."""
        home, real = self._work / "derby", Path("metastore_db")
        if real.is_dir() and not home.exists():
            shutil.copytree(real, home / real.name, ignore=shutil.ignore_patterns("*.lck"))
        return home

    def conf(self, asked: Mapping[str, str]) -> SparkConf:
        conf = super().conf(asked)
        isolate_context(conf)
        return conf


class PreviewSide(Inspector):
    """With `is_new`, the script gets the checks of a deploy too. The other arguments are as for an `Inspector`."""

    _context_class = _SandboxContext
    _context: _SandboxContext

    def __init__(
        self,
        request: Request,
        settings: Settings,
        jars: Callable[[Packages], Sequence[Path]],
        deployed: Script | None,
        stored: Mapping[str, Sequence[Stage]],
        importing: Importing,
        place: Place,
        *,
        is_new: bool,
    ) -> None:
        place.folder.mkdir(parents=True, exist_ok=True)
        self._is_deploy, self._scratch_files = is_new, ScratchFiles(place.folder)
        self._folder = place.folder / "pipelines" / request.pipeline
        super().__init__(request, settings, jars, deployed, stored, importing, self._folder / "spark")
        self._place = self._context.place = place
        self._on_progress = importing.on_progress
        self._outputs = Outputs(self._folder / "rows", self._sandbox)
        self._guard = SandboxGuard(self._outputs)
        self._started: dict[str, tuple[DataFrame, PlannedQuery]] = {}
        self._start_lines: dict[str, tuple[Frame, ...]] = {}
        self._found: dict[str, Output] = {}
        self._is_replaying = False
        os.environ[SIDE_FOLDER] = str(place.folder)

    def reach(self) -> Reached:
        """Run the script up to its first wait. Raises as `Inspector.run` does."""
        inspection = self._examine()
        self._outputs.note_written(0)
        later = "it has failed before it waits for its queries" if self._has_failed else self._later_start()
        return Reached({name: _shape(*each) for name, each in self._started.items()}, inspection, later)

    def prepare(self, member: Member, why_empty: str) -> Start | str:
        """In the deployed revision: where both sides begin this query, or else why they cannot."""
        assert member.point is not None
        with closing(Registry(self._settings.metastore)) as registry:
            chain = deployed_chains(registry.pipeline(member.pipeline)).get(member.query, [])
        self._on_progress(member.name, "restoring its state")
        folder = self._place.scratch / "starts" / member.name
        try:
            return Starts(self._settings, *self._started[member.query], folder).at(member.point, chain, why_empty)
        except (RollforwardError, *SPARK_ERRORS) as error:
            return self._secrets.masked_error(f"its restore point cannot be opened: {summary(error)}")

    def replay(self, tasks: Sequence[Task], versions: Versions) -> Replayed:
        """Run these queries in their order. `versions` are those that this side has written in the pipelines before."""
        self._is_replaying = True
        # A failure is in the report, without Java's stack.
        self._session.sparkContext.setLogLevel("OFF")
        runs: dict[str, QueryRun] = {}
        for task in tasks:
            upstream = (runs[name] for name in task.member.upstream if name in runs)
            if any(each.failure or each.is_skipped for each in upstream):
                runs[task.member.name] = QueryRun(is_skipped=True)
            else:
                runs[task.member.name] = self._run(task, {**versions, **self._outputs.versions})
        self._found = self._outputs.found(self._session)
        notices = merged(self._deletions.notices("the preview", self._secrets.masked, "the pipeline will"))
        return Replayed(
            runs,
            self._found,
            {**versions, **self._outputs.versions},
            frozenset((*self._sandbox().deletions(), *(f"file://{each}" for each in self._scratch_files.deleted()))),
            tuple(dict.fromkeys(map(self._secrets.masked, self._guard.skipped))),
            tuple(map(str, notices)),
            self._scratch_files.digests(),
        )

    def export(self, removed: Mapping[str, Collection[FileId]]) -> dict[str, Output]:
        """Save the rows of all outputs, and those of these removed files."""
        exported = (
            self._outputs.export(self._session, each, removed.get(key, ())) for key, each in self._found.items()
        )
        return {each.key: replace(each, obstacle=self._secrets.masked_error(each.obstacle)) for each in exported}

    def _run(self, task: Task, versions: Versions) -> QueryRun:
        name, (frame, planned) = task.member.name, self._started[task.member.query]
        self._outputs.writer = name
        # Deploy's checks have read the real checkpoints.
        self._sandbox().take_changed_input(0)
        try:
            replay = Replay(
                task, frame, planned.writer, self._outputs, self._folder / "checkpoints" / task.member.query
            )
            with jvm.active(frame.sparkSession):
                run = replay.run(
                    versions, self._place.began_ms, lambda step: self._on_progress(name, f"batch {step + 1} of {STEPS}")
                )
        except (RollforwardError, *SPARK_ERRORS) as error:
            return QueryRun(failure=self._failure(error, task.member.query))
        changing = self._sandbox().take_changed_input(self._place.began_ms)
        if has_opaque_side(jvm.analyzed(frame)):
            changing.append("a static side that is neither a Delta table nor files")
        return replace(run, changing_input=tuple(changing))

    def _failure(self, error: BaseException, query: str) -> ErrorRecord:
        record = record_of(error)
        frames = record.frames or _lines_with(record.details.get(EXPRESSION, ""), self._start_lines[query])
        record = replace(record, query=query, frames=frames)
        return record.masked(self._secrets.masked_error).shortened()

    def _sandbox(self) -> Sandbox:
        assert self._context.sandbox is not None
        return self._context.sandbox

    @property
    def _session(self) -> SparkSession:
        return list(self._started.values())[-1][0].sparkSession

    def _new_deletions(self) -> ScratchFiles:
        return self._scratch_files

    def _guard_jvm(self) -> None:
        self._guard.install(self._deletions, is_sandboxed=True)

    def _pause(self) -> None:
        # A function that stops its query would block its batch.
        if not self._is_replaying or threading.current_thread().name == "script":
            super()._pause()

    def _plan(self, frame: DataFrame, writer: Writer) -> LiveQuery:
        live = super()._plan(frame, writer)
        # As in Spark, later changes to the session's settings do not reach the query. Nor do its listeners.
        session, planned = cloned(frame.sparkSession), self._planned[-1]
        isolate_session(session)
        # Each batch is a run of its own, whose stores would otherwise stay in memory.
        session.conf.set("spark.sql.streaming.stateStore.unloadOnCommit", "true")
        if planned.compiled is not None:
            session.conf.set(STATE_PARTITIONS, session.sparkContext.defaultParallelism)
        self._started[planned.record.name] = jvm.frame_of(session, jvm.analyzed(frame)), planned
        self._start_lines[planned.record.name] = current_user_frames()[-1:]
        return live


def _shape(frame: DataFrame, planned: PlannedQuery) -> Shape:
    def source(kind: str, options: Mapping[str, str]) -> tuple[str, ...]:
        if kind == "kafka":
            return kind, *(options.get(name, "") for name in (SERVERS, *_KAFKA_INPUT))
        return kind, location_of(frame.sparkSession, kind, options.get("path", ""), None)

    nodes: list[Any] = [each for each in streaming_nodes(jvm.analyzed(frame)) if jvm.kind(each) == "EventTimeWatermark"]
    return Shape(
        tuple(source(each.format, each.options) for each in logged_sources(frame)),
        [(each.state_schema, stage_slots(each)) for each in planned.stages if each.state_schema],
        tuple(f"{each.delay().toString()} on {each.eventTime().name()}" for each in nodes),
        "" if planned.writer.function is None else sink_ref(planned.writer).target or planned.writer.format,
        planned.record.topics,
        planned.writer.format == "foreach",
    )


def _lines_with(text: str, start: Sequence[Frame]) -> tuple[Frame, ...]:
    """The only line with this text in the file in which a query is started, or else the line of that `start`."""
    for frame in start if text else ():
        numbers = [number for number, line in enumerate(linecache.getlines(frame.file), 1) if text in line]
        if len(numbers) == 1:
            return frames_at(frame.file, numbers[0], frame.function)
    return tuple(start)
