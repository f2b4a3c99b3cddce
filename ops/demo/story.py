"""The demo. Only the input replay, the faults and the final comparison are specific to it; the rest is the product.

start the stack → deploy → Dagster starts the driver → kill a store server → kill the driver → take a snapshot
→ kill the driver and delete its local state → read all input → compare with pandas → check Dagster's runs → stop
"""

from __future__ import annotations

import os
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import psutil

from infra.s3 import BUCKET
from infra.stack import MADE_BY_UP
from ops.cli.context import registry_of
from ops.cli.output import table
from ops.cli.stack import start_stack, stop_everything
from ops.dagster.reload import reload_definitions
from ops.demo import compare, flights, runs
from ops.demo.show import Show, Step
from ops.demo.watch import Memory, MemoryWatch, Watch, wait_for
from ops.environment import on_local_stack
from pipelines.deploy import deployed_queries
from pipelines.metastore.embedded import deploy, want
from pipelines.registry import RUNNING, RecoveryRow, Registry
from pipelines.settings import OFF, Settings, load_settings
from statestore.errors import InvalidInput, Unavailable
from statestore.kafka.admin import Admin
from statestore.recovery.planner import Way

if TYPE_CHECKING:
    from pipelines.deploy import DeployedQuery
    from pipelines.registry import DriverRow

T = TypeVar("T")
PIPELINE = "flights"
SQL = Path(__file__).resolve().parents[2] / "pipelines" / "examples" / "flights.sql"
# The query whose batches the kills wait for: it has thousands of keys.
VICTIM = "route_days"
BATCHES_BEFORE_KILL = 3
# Far longer than any step takes: a demo that hangs has to say so.
WAIT_S = 300.0
MEMORY_BOUND_BYTES = 3 * 1024**3
_GIB = 1024**3


def tell_story(home: Path, *, keep: bool, replay_s: float) -> bool:
    """Run the demo in `home`; True if every check passes. With `keep`, everything is left running."""
    show = Show()
    settings = _settings(home)
    show.say(f"Rollforward demo in {home}\n")
    with ExitStack() as ending:
        with show.step("Remove the data of an earlier demo") as step:
            _clear(settings, step)
        ending.enter_context(_down_at_the_end(settings, show, keep=keep))
        with show.step("Start Kafka, S3 and Dagster") as step:
            stack = start_stack(settings, step.progress)
            step.result = f"Kafka {stack.bootstrap_servers}, S3 {stack.s3_endpoint}, Dagster {stack.dagster_url}"
        settings = on_local_stack(settings)
        registry = ending.enter_context(registry_of(settings))
        problems = _run(show, settings, registry, str(stack.dagster_url), replay_s)
        show.say(f"Dagster: {stack.dagster_url}" + ("" if keep else " (`rollforward demo --keep` leaves it running)"))
    return not problems


def _settings(home: Path) -> Settings:
    """This machine's settings, but with the demo's own data directory, broker, database and object storage."""
    return load_settings(home=home).model_copy(
        update={
            "bootstrap_servers": "",
            "kafka": {},
            "state_dir": None,
            "metastore_url": "",
            "alertmanager_url": "",
            "store_server_addresses": [],
            "snapshot_url": f"s3://{BUCKET}/snapshots",
            "archive_url": OFF,
            "s3_endpoint_url": "",
            "s3_credentials_file": "",
            "s3_encryption": "",
            "s3_kms_key_id": "",
        }
    )


def _clear(settings: Settings, step: Step) -> None:
    home = settings.home
    if home.exists() and any(home.iterdir()) and not (home / MADE_BY_UP).exists():
        raise InvalidInput(
            "the demo would delete a directory that it did not create", home=home, hint="choose another with --home"
        )
    stop_everything(settings, step.progress, wipe=True)


@contextmanager
def _down_at_the_end(settings: Settings, show: Show, *, keep: bool) -> Iterator[None]:
    """Leaves no process behind, whatever happens; the data stays until the next demo."""
    try:
        yield
    finally:
        if keep:
            show.say(
                f"The demo is still running. Stop it with: ROLLFORWARD_HOME={settings.home} rollforward down --wipe"
            )
        else:
            with show.step("Stop everything") as step:
                stop_everything(settings, step.progress)


def _run(show: Show, settings: Settings, registry: Registry, dagster_url: str, replay_s: float) -> list[str]:
    """The steps between up and down; returns the problems found."""
    queries = _deploy(show, settings, registry, dagster_url)
    with show.step("Mark the pipeline as running, and load the flights") as step:
        want(PIPELINE, RUNNING, settings, registry)
        data = flights.load_flights()
        replay = flights.Replay(settings.kafka_config(), flights.records(data), seconds=replay_s)
        step.result = f"{len(data):,} flights that left New York City in 2013"
    watch = Watch(PIPELINE, queries, settings, registry)
    story = _Story(show, watch, replay, dagster_url)
    memory = MemoryWatch(watch)
    memory.start()
    try:
        story.start()
        story.kill_server()
        story.kill_driver()
        problems = story.lose_disk()
        story.read_all()
    finally:
        replay.cancel()
        peak = memory.stop()
    with show.step("Compare every key of both tables, in the topics and in the stores, with pandas") as step:
        keys, differing = compare.with_pandas(watch, data)
        step.result = f"{keys:,} keys, " + (f"{len(differing):,} differences" if differing else "all equal")
    problems += [*story.check_runs(), *_report_memory(show, watch, peak), *differing]
    for line in compare.shortened(problems):
        show.say(f"FAILED: {line}")
    if not problems:
        show.say(f"{len(data):,} of {len(data):,} flights counted exactly once")
    return problems


def _deploy(show: Show, settings: Settings, registry: Registry, dagster_url: str) -> list[DeployedQuery]:
    with show.step(f"Create the topic {flights.TOPIC} and deploy {SQL.name}") as step:
        admin = Admin(settings.kafka_config())
        admin.create(flights.TOPIC, partitions=flights.PARTITIONS, settings=flights.TOPIC_SETTINGS)
        row, _ = deploy(SQL.read_text(encoding="utf-8"), PIPELINE, settings, registry)
        queries = deployed_queries(row)
        shown = "; Dagster shows them" if reload_definitions(dagster_url) else ""
        step.result = f"tables {', '.join(deployed.query.name for deployed in queries)}{shown}"
    return queries


def _report_memory(show: Show, watch: Watch, peak: Memory) -> list[str]:
    show.say(
        f"\n{sum(watch.batches().values())} batches in {show.seconds:.0f} s. Peak memory {peak.total / _GIB:.2f} GiB: "
        f"JVM {peak.jvm / _GIB:.2f}, driver {peak.driver / _GIB:.2f}, store servers {peak.servers / _GIB:.2f}, "
        f"Spark's Python workers {peak.workers / _GIB:.2f}"
    )
    used = peak.total - peak.workers
    return [f"the pipeline used {used / _GIB:.2f} GiB; the limit is 3 GiB"] if used >= MEMORY_BOUND_BYTES else []


class _Story:
    """The steps while the pipeline runs. Each releases a share of the input, so that every fault hits a live batch."""

    def __init__(self, show: Show, watch: Watch, replay: flights.Replay, dagster_url: str) -> None:
        self._show = show
        self._watch = watch
        self._replay = replay
        self._dagster_url = dagster_url

    def start(self) -> None:
        """Wait for the sensor to start the driver, then begin the replay."""
        with self._show.step("Dagster's sensor launches a run that starts the driver") as step:
            driver = self._await(self._watch.running, "the driver to start", step)
            step.result = f"driver {driver.pid}, {len(driver.servers)} store servers"
        self._replay.slow_from = 0.3
        self._replay.start()
        with self._show.step("Produce the flights and wait for the first batches") as step:
            self._await_batches(step, BATCHES_BEFORE_KILL, before={})

    def kill_server(self) -> None:
        """Kill a store server; the driver replaces it."""
        since = time.time()
        with self._show.step("kill -9 a store server during a batch") as step:
            victim = self._require_driver().servers[0]["pid"]
            batch = self._watch.await_batch_begin(VICTIM)
            os.kill(victim, signal.SIGKILL)
            step.result = f"server {victim}, batch {batch} of {VICTIM}"
        with self._show.step("The driver starts another server, which recovers the tasks") as step:
            before = self._watch.done()
            self._await(lambda: self._recoveries(since), "the tasks to recover", step)
            self._await_batches(step, 2, before=before)
        self._replay.slow_from = 0.65
        self._show_recoveries(since)

    def kill_driver(self) -> None:
        """Kill the driver; Dagster starts another on the same local state."""
        with self._show.step("kill -9 the driver during a batch") as step:
            old = self._kill_in_batch(step)
        self._recover(old, "Dagster's sensor notices and launches a recovery run")

    def lose_disk(self) -> list[str]:
        """Take a snapshot, go on, then lose the driver and all local state. Returns a problem if no snapshot is used."""
        with self._show.step("A Dagster run snapshots the stores to S3") as step:
            self._await(lambda: self._watch.counted() >= self._replay.total * 0.6, "more input", step)
            run_id = runs.launch(self._dagster_url, "snapshot_pipelines")
            run = self._await(lambda: self._finished(run_id), "the snapshot run", step)
            step.result = f"run {run_id[:8]}: {run.status}"
        self._replay.slow_from = 0.8
        with self._show.step("A few batches later, kill -9 the driver and delete all local state") as step:
            self._await_batches(step, BATCHES_BEFORE_KILL, before=self._watch.done())
            old = self._kill_in_batch(step)
            psutil.wait_procs(_kill(server["pid"] for server in old.servers), timeout=2)
            shutil.rmtree(self._watch.settings.states / PIPELINE)
        recoveries = self._recover(
            old, "The sensor's recovery run restores the snapshot and replays the changelog tail"
        )
        restored = any(row.plan["way"] == Way.SNAPSHOT.value and row.plan["records"] for row in recoveries)
        return [] if restored else ["no task was restored from a snapshot and a changelog tail"]

    def read_all(self) -> None:
        """Release the remaining input and wait until every query has committed it."""
        replay = self._replay
        replay.slow_from = 1.0
        with self._show.step("Wait until all flights are counted") as step:
            self._await(lambda: replay.sent == replay.total and self._watch.has_read_all(), "the last batch", step)
            step.result = ", ".join(f"{number} batches of {name}" for name, number in self._watch.batches().items())

    def check_runs(self) -> list[str]:
        """Wait for the Dagster runs launched so far; returns a problem for each that did not succeed."""
        with self._show.step("Check that every Dagster run succeeded") as step:
            ids = [run.run_id for run in runs.all_runs(self._dagster_url)]
            ended = [self._await(partial(self._finished, run_id), "a Dagster run", step) for run_id in ids]
            counts = Counter(f"{run.job} {run.status}" for run in ended)
            step.result = ", ".join(f"{number} × {what}" for what, number in counts.items())
        return [f"Dagster run {run.run_id} of {run.job}: {run.status}" for run in ended if run.status != runs.SUCCESS]

    def _kill_in_batch(self, step: Step) -> DriverRow:
        driver = self._require_driver()
        batch = self._watch.await_batch_begin(VICTIM)
        os.kill(driver.pid, signal.SIGKILL)
        step.result = f"driver {driver.pid}, batch {batch} of {VICTIM}"
        return driver

    def _recover(self, old: DriverRow, title: str) -> list[RecoveryRow]:
        killed = time.time()
        with self._show.step(title) as step:
            before = self._watch.done()
            new = self._await(lambda: self._watch.running(newer_than=old.pid), "the next driver", step)
            step.result = (
                f"driver {new.pid} started {new.started_at - killed:.1f} s after the kill "
                f"and was running after {time.time() - killed:.1f} s"
            )
            self._await_batches(step, 1, before=before)
        return self._show_recoveries(killed)

    def _await(self, look: Callable[[], T | None], what: str, step: Step) -> T:
        def with_progress() -> T | None:
            if self._replay.error is not None:
                raise self._replay.error
            batches = ", ".join(f"{name} batch {number}" for name, number in self._watch.done().items())
            step.note(
                f"{self._replay.sent:,} flights sent, {self._watch.counted():,} counted; {batches or 'no batch yet'}"
            )
            return look()

        return wait_for(what, with_progress, timeout_s=WAIT_S + self._replay.seconds, poll_s=0.5)

    def _await_batches(self, step: Step, number: int, *, before: dict[str, int]) -> None:
        """Wait until every query has finished `number` more batches than `before`."""
        wanted = {q.query.name: before.get(q.query.name, -1) + number for q in self._watch.queries}
        done = self._watch.done
        self._await(lambda: all(done().get(name, -1) >= batch for name, batch in wanted.items()), "batches", step)

    def _finished(self, run_id: str) -> runs.Run | None:
        return next((run for run in runs.all_runs(self._dagster_url) if run.run_id == run_id and run.is_finished), None)

    def _require_driver(self) -> DriverRow:
        driver = self._watch.running()
        if driver is None:
            raise Unavailable("the driver is not running", pipeline=PIPELINE, hint="see `rollforward logs flights`")
        return driver

    def _recoveries(self, since: float) -> list[RecoveryRow]:
        return self._watch.registry.recoveries(PIPELINE, since=since)

    def _show_recoveries(self, since: float) -> list[RecoveryRow]:
        rows = sorted(self._recoveries(since), key=lambda row: (row.plan["task"], row.id))
        table(
            ("     task", "recovery", "reason", "records replayed", "seconds"),
            [
                (f"     {r.plan['task']}", *(r.plan[key] for key in ("way", "reason", "records", "seconds")))
                for r in rows
            ],
        )
        return rows


def _kill(pids: Iterable[int]) -> list[psutil.Process]:
    """Kill those of the processes that still run."""
    killed = []
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            process.kill()
            killed.append(process)
    return killed
