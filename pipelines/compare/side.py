"""Runs a script up to its first wait as a deploy does, and then runs its queries one after the other on one side.

The script takes over the process, which must exit afterwards. The script's destinations are at most read.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import mean
from typing import IO

import psutil
from pyspark.sql import DataFrame
from pyspark.sql.streaming import DataStreamWriter

from pipelines.compare.case import Case, Run, Trigger
from pipelines.compare.offsets import Selection
from pipelines.compare.read_only import reject_writes
from pipelines.config.settings import Settings
from pipelines.script_runtime.hosting.failures import failure_of
from pipelines.script_runtime.inspection import Inspector
from pipelines.script_runtime.queries.live import LiveQuery
from pipelines.scripts.compiler.catalyst import jvm, kafka_sources
from pipelines.scripts.compiler.kafka_options import SERVERS
from pipelines.scripts.compiler.planner import PlannedQuery, own_checkpoint
from pipelines.scripts.deployment.definition import SPARK, STATE, Inspection, Packages, QueryRecord, Request
from pipelines.scripts.spark_state.script import Importing
from pipelines.spark.frames import cloned
from pipelines.spark.root_cause import summary
from pipelines.tables.arrow.support import is_lake
from pipelines.tables.writer import Writer
from statestore.errors import InvalidInput, RollforwardError
from statestore.kafka.admin import Admin

_MEMORY_POLL_S = 0.5
_BAR_WIDTH = 20


@dataclass(frozen=True)
class Assignment:
    """What a side is to do. Its files go to the `home` of its settings.

    source: the settings that reach the source cluster. If they name none, it is that of the script's first source.
    checkpoints: the folder for the copies of the job's checkpoints, which both sides use.
    cases: what the side of Spark has found, for the engine's side.
    on_cluster: whether a deployed pipeline would run on a Spark cluster. The sides never do.
    """

    request: Request
    selection: Selection
    source: Settings
    checkpoints: Path
    cases: tuple[Case, ...] = ()
    on_cluster: bool = False


@dataclass(frozen=True)
class Outcome:
    """What a side has done. `later_start` says where or why the script may start a query that the side has not seen."""

    cases: tuple[Case, ...]
    bootstrap_servers: str
    later_start: str
    notices: tuple[str, ...] = ()


@dataclass(frozen=True)
class StartedQuery:
    """A query that the script has started. `planned` is None if it reads no Kafka topic, or is not wanted."""

    case: Case
    frame: DataFrame
    planned: PlannedQuery | None = None


class Side(Inspector):
    """Collects a script's queries for one side of a comparison. `on_progress` shows progress, given a step and a detail."""

    _is_deploy = False

    def __init__(
        self,
        assignment: Assignment,
        jars: Callable[[Packages], Sequence[Path]],
        on_progress: Callable[[str, str], None],
        spool: IO[bytes] | None = None,
    ) -> None:
        # From `checkpoint` only the offsets are taken, and the planner need not know.
        request = replace(assignment.request, start_from=STATE if assignment.request.start_from == STATE else "")
        super().__init__(request, assignment.source, jars, None, {}, Importing(spool=spool, on_progress=on_progress))
        self._assignment = assignment
        self._on_progress = on_progress
        self._started: list[StartedQuery] = []
        self._has_failed = False

    def _inspect(self) -> Inspection | None:
        """Run the script. Returns None if none of its queries was planned. Raises as `Inspector.run` does."""
        reject_writes(partial(setattr, self, "_rejected"))
        try:
            return self.run()
        except InvalidInput:
            if self._planned or self._rejected or not self._started:
                raise
            return None

    def _main(self) -> None:
        try:
            super()._main()
        except Exception:
            # A deploy excuses a script that cannot read its own output yet.
            self._has_failed = True
            raise

    def _start(self, frame: DataFrame, writer: Writer, native: DataStreamWriter) -> LiveQuery:
        try:
            return super()._start(frame, writer, native)
        except Exception as error:
            # The script may catch it, and go on without this query.
            self._rejected = failure_of(error, "a query could not be started", self._secrets)
            raise

    def _plan(self, frame: DataFrame, writer: Writer) -> LiveQuery:
        number = len(self._started)
        case = Case(number, writer.query_name or f"query_{number + 1}")
        sources = kafka_sources(frame)
        if not sources or not self._is_wanted(case):
            is_bounded = bool(writer.trigger.keys() & {"once", "availableNow"})
            record = QueryRecord(str(number), SPARK, "", "", "", "", "", is_bounded=is_bounded)
            self._started.append(StartedQuery(case, frame))
            live = LiveQuery(self._queries, record, writer.query_name, record.name)
            self._queries.add(live)
            return live
        if not self._settings.bootstrap_servers:
            self._settings = self._settings.model_copy(update={"bootstrap_servers": sources[0].get(SERVERS, "")})
            self._import.settings = self._settings
        try:
            Admin(self._settings.kafka_config()).check()
        except RollforwardError as error:
            hint = "; ".join(dict.fromkeys(self._kafka_advice(frame, writer))) or error.hint
            raise type(error)(error.message, **error.fields, hint=hint) from None

        # As in Spark, later changes to the session's settings do not reach the query.
        session = cloned(frame.sparkSession)
        frame = jvm.frame_of(session, jvm.analyzed(frame))
        location = own_checkpoint(session, writer)
        session.conf.unset("spark.sql.streaming.checkpointLocation")
        frame = self._prepared(case, frame, location)
        # The options of other sinks do not decide where a query runs.
        is_ours = writer.format.lower() == "kafka" or is_lake(writer)
        kept = writer.options if is_ours else {}
        options = {name: value for name, value in kept.items() if name != "checkpointlocation"}
        if self._request.start_from == STATE and location is not None:
            options["checkpointlocation"] = f"file:{self._checkpoint(case)}"
        live = super()._plan(frame, replace(writer, options=options, table=None))
        self._started.append(StartedQuery(case, frame, self._planned[-1]))
        return live

    def _is_wanted(self, case: Case) -> bool:
        return True

    def _prepared(self, case: Case, frame: DataFrame, location: str | None) -> DataFrame:
        """The frame to plan for a query whose own checkpoint is at `location`."""
        raise NotImplementedError

    def _checkpoint(self, case: Case) -> Path:
        return self._assignment.checkpoints / str(case.number)

    def _measured(self, case: Case, side: str, work: Callable[[Callable[[int], None]], list[Trigger]]) -> Run:
        """Run a query. `work` gets a function to call before each trigger."""
        folder = self._folder(case)
        count = len(case.bounds) - 1

        def on_trigger(trigger: int) -> None:
            detail = f"trigger {trigger + 1} of {count}" if trigger < count else "a last trigger without input"
            done = round(_BAR_WIDTH * (case.number + min(1, (trigger + 1) / count)) / len(self._started))
            self._on_progress(f"[{'#' * done:-<{_BAR_WIDTH}}] {case.name} {side}", detail)

        try:
            with _peak_memory() as peak:
                triggers = work(on_trigger)
        except Exception as error:
            return Run(folder, error=self._secrets.masked(summary(error)))
        # The first trigger mostly compiles code, and more so on Spark.
        seconds = count * mean(each.seconds for each in triggers[1:count] or triggers[:1])
        return Run(folder, tuple(each.watermark_ms for each in triggers), seconds, max(peak))

    def _folder(self, case: Case) -> Path:
        folder = self._settings.home / "rows" / str(case.number)
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def _outcome(self, cases: Sequence[Case]) -> Outcome:
        if self._rejected is not None:
            raise self._rejected
        later = self._later_start()
        if self._has_failed:
            later = "it has failed before waiting for its queries, perhaps because its output is not written"
        return Outcome(tuple(cases), self._settings.bootstrap_servers, later, tuple(self._option_notices))


@contextmanager
def _peak_memory() -> Iterator[list[int]]:
    """Yield a list that gets samples of the memory of this process and its descendants, with shared pages divided."""
    samples = [0]
    ended = threading.Event()

    def sample() -> None:
        while not ended.is_set():
            with suppress(psutil.Error):
                processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
                samples.append(sum(each.memory_full_info().pss for each in processes))
            ended.wait(_MEMORY_POLL_S)

    threading.Thread(target=sample, daemon=True, name="memory").start()
    try:
        yield samples
    finally:
        ended.set()
