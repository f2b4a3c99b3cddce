"""Compares a script on Spark and on the engine: runs the two sides in turn, and judges what they left on disk.

Everything is written to one scratch folder, which also holds the data of a scratch broker, and is deleted at the end.
"""

import os
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

from infra import jars, process
from infra.broker import Broker
from infra.java import find_java
from ops.machine.environment import Progress, cache_folder
from ops.machine.jvm_output import filtered_stderr
from ops.scripts.download import with_downloads
from ops.terminal.output import note
from pipelines.compare.case import Case
from pipelines.compare.inputs import input_records
from pipelines.compare.offsets import Selection
from pipelines.compare.side import Assignment, Outcome
from pipelines.compare.verdict import DIFFERENT, SAME, Result, judge
from pipelines.config.home import in_home
from pipelines.config.settings import OFF, Settings
from pipelines.host.child import Child, ChildEnded
from pipelines.host.child_environment import child_environment
from pipelines.host.processes import runs
from pipelines.scripts.deployment.definition import Request
from pipelines.scripts.deployment.variables import Secrets
from pipelines.spark.cluster import is_cluster
from statestore.errors import InvalidInput, RollforwardError

# The settings that say how a query is computed. All others could name a place to write to, and keep their defaults.
_COMPUTING = {
    *("spark_conf", "spark_driver_memory", "spark_jars", "package_dir", "java_home", "class_archive", "script_arrow"),
    *("tasks", "store_servers", "store_server_memory_bytes", "store_mechanism", "uncommitted_bytes_max"),
    *("max_records_per_batch", "max_bytes_per_batch", "target_batch_s", "catch_up_batch_s", "exactly_once_writes"),
    *("small_batch_records", "small_batch_bytes", "small_batch_tasks", "script_on_late", "store_cache_disk_bytes"),
    *("answer_timeout_s", "request_timeout_s", "transaction_timeout_s", "tasks_in_driver", "spark_tuning"),
}
# The source cluster may take larger records than a broker does by default.
_BROKER_SETTINGS = {"message.max.bytes": str(32 * 1024 * 1024)}
_WORKER = "ops.scripts.compare_side:Side"


@dataclass(frozen=True)
class Comparison:
    """The result for each query. `later_start` is where the script may start a query that was not seen."""

    results: Sequence[Result]
    bootstrap_servers: str
    later_start: str

    @property
    def is_same(self) -> bool:
        """Whether every query of the script was seen, and is the same or would run on Spark as written."""
        passes = [each.verdict == SAME or each.case.is_left_to_spark for each in self.results]
        return bool(passes) and all(passes) and not self.later_start

    @property
    def is_different(self) -> bool:
        """Whether a query gives a result that Spark cannot give."""
        return any(each.verdict == DIFFERENT for each in self.results)


def compare_script(request: Request, selection: Selection, settings: Settings, on_progress: Progress) -> Comparison:
    """Compare the script's queries. Its output goes to stderr. Raises `RollforwardError` if the script itself fails."""
    request = with_downloads(request, settings)
    with _scratch_folder(settings.home) as folder:
        source = _isolated(settings, folder / "spark", "bootstrap_servers", "kafka", "kafka_aliases")
        assignment = Assignment(request, selection, source, folder / "checkpoints", on_cluster=is_cluster(settings))
        on_progress("Spark", "running the script")
        first = _run_side(assignment, None, on_progress)
        for notice in dict.fromkeys(first.notices):
            note(f"Notice: {notice}.")
        source = source.model_copy(update={"bootstrap_servers": first.bootstrap_servers})
        assignment = replace(assignment, source=source)
        results = {case.number: judge(case) for case in first.cases}
        later_start = first.later_start

        if ran := [case for case in first.cases if case.spark is not None and not case.spark.error]:
            on_progress("scratch broker", "starting")
            java = find_java(cache_folder())
            _broker(folder).start(java, jars.resolve("kafka", java, on_progress))
            second = _on_engine(assignment, "here", ran, on_progress)
            later_start = later_start or second.later_start
            for case in second.cases:
                on_progress(case.name, "comparing the rows")
                results[case.number] = _traced(judge(case), source)
        # Without Arrow, Spark would be alone in the batches of a stateless query, and would write the files of any.
        differing = [each.case for each in results.values() if each.verdict == DIFFERENT]
        differing = [replace(case, writes_files=False) for case in differing if not case.has_arrow_batches]
        if differing and settings.script_arrow:
            assignment = replace(assignment, source=source.model_copy(update={"script_arrow": False}))
            # The differences stand even if this run fails.
            with suppress(RollforwardError):
                for case in _on_engine(assignment, "without_arrow", differing, on_progress).cases:
                    if case.here is not None and not case.here.error:
                        results[case.number].same_without_arrow = not judge(case).differences
    return Comparison(list(results.values()), first.bootstrap_servers, later_start)


def _on_engine(first: Assignment, name: str, cases: Sequence[Case], on_progress: Progress) -> Outcome:
    """Run the cases of Spark's assignment `first` on the engine, as the installation and pipeline `name`."""
    on_progress(name.replace("_", " "), "running the script")
    folder = first.source.home.parent
    source = first.source.model_copy(update={"home": folder / name})
    scratch = _isolated(source, source.home)
    scratch = scratch.model_copy(update={"bootstrap_servers": _broker(folder).address, "service": name})
    request = replace(first.request, pipeline=name)
    return _run_side(replace(first, request=request, source=source, cases=tuple(cases)), scratch, on_progress)


def _isolated(settings: Settings, home: Path, *also: str) -> Settings:
    """Settings that have only this `home`. As on Spark, a record on which the script's code fails ends the query."""
    names = {*_COMPUTING, *also}
    if settings.spark_master.startswith("local"):
        names.add("spark_master")
    kept = {name: getattr(settings, name) for name in names}
    # This reads neither the configuration file nor the environment.
    return Settings.model_construct(**kept, home=home, snapshot_url=OFF, on_error="stop", batch_attempts=2)


def _traced(result: Result, source: Settings) -> Result:
    """Add the input records of the first row that differs."""
    if found := next((each for each in result.differences if not each.rows.is_same), None):
        rows = found.rows
        row = {
            name: value for name, value in (rows.only_spark or rows.only_here)[0].items() if name not in rows.columns
        }
        # The result stands even if Kafka has deleted the records by now.
        with suppress(RollforwardError):
            bounds = result.case.bounds[: found.trigger + 1]
            result.inputs = input_records(source.kafka_config(), bounds, result.case.columns, row)
    return result


def _broker(folder: Path) -> Broker:
    return Broker(folder / "kafka", folder / "kafka.log", folder / "kafka.json", _BROKER_SETTINGS)


@contextmanager
def _scratch_folder(home: Path) -> Iterator[Path]:
    """Yield a new folder, and remove it and its broker afterwards. So too those that a killed command has left."""
    parent = in_home(home, "compare")
    for left in parent.iterdir():
        if left.name.isdigit() and (int(left.name) == os.getpid() or not runs(int(left.name))):
            _remove(left)
    folder = parent / str(os.getpid())
    folder.mkdir(mode=0o700)
    try:
        yield folder
    finally:
        # A second Ctrl-C would leave the broker running.
        handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
        _remove(folder)
        signal.signal(signal.SIGINT, handler)


def _remove(folder: Path) -> None:
    process.stop(_broker(folder).record, grace_s=0)
    shutil.rmtree(folder, ignore_errors=True)


def _run_side(assignment: Assignment, scratch: Settings | None, on_progress: Progress) -> Outcome:
    request = assignment.request
    assignment.source.home.mkdir()
    environment = child_environment(PYTHONUNBUFFERED="1")
    secrets = Secrets()
    secrets.learn_environment({**environment, **request.variables})

    def show(line: str) -> str:
        # Printed from here, so that the script's lines do not break the progress bar.
        with suppress(OSError):
            if output := secrets.masked(line).rstrip("\n"):
                note(output)
        return ""

    try:
        with filtered_stderr(show) as output, Child(_WORKER, (assignment, scratch), environment, output=output) as side:
            return cast("Outcome", side.result(lambda step, detail: on_progress(step, secrets.masked(detail))))
    except ChildEnded:
        hint = "see its output above"
        raise InvalidInput("the script's process ended early", file=request.script, hint=hint) from None
