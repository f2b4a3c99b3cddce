"""The world of a scenario. It has no supervisor and no random faults: the scenario starts each process and aims each fault."""

import json
import time
import traceback
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.statement import start_pipeline
from tests.support.simulation import thresholds
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.faults import Faults
from tests.support.simulation.file_sink import delivered
from tests.support.simulation.history import connect, reset
from tests.support.simulation.metastore import NAME, Metastore
from tests.support.simulation.objects import Objects
from tests.support.simulation.programs import Driver, Program
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.trace import Trace, Violation, require
from tests.support.simulation.workloads.base import KEYS
from tests.support.simulation.workloads.script import Script
from tests.support.simulation.workloads.sql import Windows

_LIMIT_S = 200
_STEPS_MAX = 5000
_SETTINGS = {
    "tasks": 1,
    "store_servers": 1,
    "small_batch_records": 0,
    "batch_attempts": 3,
    "poisoned_records_max": 100,
    "uncommitted_bytes_max": 2**27,
    "snapshot_interval_s": 3600,
    "snapshot_on_stop": False,
}


def scenario(*cases):
    """Mark a function of a `World` as a scenario. It runs once with each of the `cases` as its first argument."""

    def mark(play):
        play.cases = [partial(play, case) for case in cases] or [partial(play)]
        return play

    return mark


@contextmanager
def raises(kind, text=""):
    try:
        yield
    except kind as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"{kind.__name__} was not raised")


def throw(error, *_):
    raise error


def kill():
    for process in SCHEDULER.process.program.processes:
        process.kill()


class _AimedFaults(Faults):
    """`actions` has what happens at the next visit of a failpoint, and `fates` what happens to the next requests."""

    def __init__(self, cluster, trace):
        super().__init__(cluster, trace)
        self.actions, self.fates = {}, {}
        self.on_point = lambda point, _: self.actions.pop(point, lambda: None)()

    def fate(self, api, sender):
        if sender:
            self.reach(api, sender)
        return self.fates[api].pop(0) if self.fates.get(api) else None


class _Counts(Script):
    """The script without late rows. `definition` is added to that of its first stage."""

    def __init__(
        self, world, *, stages=1, files=False, interval_s=None, trigger_records=0, definition=(), partitions=1
    ):
        self.partition_counts = (partitions,)
        super().__init__(world)
        self._has_two_stages, self._has_files = stages == 2, files
        self._interval_s, self._trigger_records = interval_s, trigger_records
        self._definition = dict(definition)
        self._bad_share = 0

    def _send(self, key):
        self._append(key, {"number": len(self.sent), "key": f"k{key}", "time": 10**12, "clears": False}, 10**12)

    def send_later(self):
        """Move the watermark past all earlier records."""
        self._append(0, {"number": len(self.sent), "key": "k0", "time": 2 * 10**12, "clears": False}, 10**12)

    def send_next_day(self, count):
        time_ms = 10**12 + 86_400_000 * len(self.sent)
        for _ in range(count):
            self._append(0, {"number": len(self.sent), "key": "k0", "time": time_ms, "clears": False}, 10**12)

    def expire_one_at_a_time(self):
        self._evicted_max = 1

    def send_poison(self):
        self._append(0, b"poison %d" % len(self.sent), 10**12, is_bad=True)

    def _stages(self, version, tasks):
        first, *others = super()._stages(version, tasks)
        return [replace(first, definition=first.definition | self._definition), *others]


class Sums(Windows):
    """The windowed SQL query, with one source partition and no bad records."""

    partition_counts = (1,)

    def send(self, keys):
        for key in keys:
            self._append(key, {"n": 1}, self._time_ms)

    def skip(self, minutes):
        self._time_ms += minutes * 60_000


class World:
    """Stands in for a `History` towards the workload and the drivers."""

    had_rivals = takes_points = False
    records_max = 1000

    def __init__(self, play, seed, folder):
        reset(seed)
        settings = thresholds.prefer_snapshots(thresholds.underestimate_commits(thresholds.draw(SCHEDULER.random)))
        self.machines = {name: settings.model_copy(update={**_SETTINGS, "home": folder / name}) for name in "abc"}
        self.settings = self.machines["a"]
        self.trace, self.cluster = Trace(), Cluster()
        self.faults = _AimedFaults(self.cluster, self.trace)
        self.snapshots, self.lake = Objects(self.faults), Objects(self.faults)
        self.metastore = Metastore(self.settings, self.faults, lambda _: None)
        self.workload = self.driver = None
        self._play = play
        connect(self, folder)

    def run(self):
        """Raises `Violation`."""
        program = Program(self.settings, lambda _: self._play(self))
        while not program.has_exited and SCHEDULER.now < _LIMIT_S and self.faults.reached.total() < _STEPS_MAX:
            time.sleep(0.2)
        require(program.has_exited, "it does not end")
        if program.error is not None:
            require(False, "".join(traceback.format_exception(program.error)))
        require(not self.faults.actions, f"it has not reached {list(self.faults.actions)}")
        SCHEDULER.kill_all()
        if SCHEDULER.crashes:
            name = " ".join([self._play.func.__name__, *map(str, self._play.args)])
            raise Violation(f"in the scenario {name}, {SCHEDULER.crashes[0]}")

    def at(self, point, action, *arguments):
        """Run the action in the next thread that reaches this failpoint."""
        self.faults.actions[point] = partial(action, *arguments)

    def deploy(self, tasks=1, workload=_Counts, **shape):
        self.workload = workload(self, **shape)
        self.metastore.execute(self.workload.deployment(1, tasks))
        self.metastore.execute(start_pipeline(NAME))

    def replace(self):
        self.metastore.execute(self.workload.deployment(2, self.chain[0].stage.tasks))

    @property
    def chain(self):
        return deployed_stages(self.metastore.row)

    @property
    def source(self):
        return self.cluster.partition("in", 0)

    def send(self, count=KEYS):
        self.workload.send(number % KEYS for number in range(count))

    def start(self, mode, **settings):
        settings = self.settings.model_copy(update=settings)
        self.driver = Driver(self, settings, self.metastore.row, self.metastore.body, mode)
        return self.driver

    def join(self, program):
        """Wait until the program has exited, and raise its error."""
        while not program.has_exited:
            time.sleep(0.05)
        if program.error is not None:
            raise program.error

    def drive(self, **settings):
        """Have a new driver run one trigger: the interrupted one, or else one of all input."""
        self.join(self.start({"once": True}, **settings))

    def crash(self, point, **settings):
        self.at(point, kill)
        self.drive(**settings)

    def catch_up(self, **settings):
        """Have a new driver process all input, and check that the sink has each record once, with its key's count."""
        self.join(self.start({"until_end": True}, **settings))
        counts, expected = Counter(), []
        for record in self.workload.sent:
            if not record.is_bad and record not in self.workload.lost:
                counts[record.key] += 1
                expected.append((record.number, counts[record.key]))
        assert sorted((row["number"], row["count"]) for row in self.rows) == expected, self.rows
        letters = [entry.value for entry in self.committed(self.workload.dead_letter_topic)]
        assert sorted(letters) == sorted(record.value for record in self.workload.sent if record.is_bad)

    def committed(self, topic):
        partitions = self.cluster.topics[topic].partitions if topic in self.cluster.topics else ()
        return [entry for each in partitions for entry in each.history if entry.is_committed]

    @property
    def rows(self):
        in_files = [row for _, rows in delivered(self.lake) for row in rows]
        return [json.loads(row) for row in in_files or [entry.value for entry in self.committed("out")]]

    @property
    def plans(self):
        """Every plan that the first stage has committed."""
        entries = self.committed(self.chain[0].batches_topic)
        return [json.loads(entry.value) for entry in entries if entry.key == b"planned"]

    @property
    def sizes(self):
        """The offsets that each batch of the first stage has taken under its last plan."""
        newest = {plan["batch"]: plan for plan in self.plans}
        return [sum(each["end"] - each["start"] for each in plan["ranges"]) for plan in newest.values()]

    @property
    def last_runs(self):
        """What the driver reports of each stage's latest batch."""
        return self.driver.queries[0].last_runs

    def edit_plans(self, **fields):
        """Change the plans in Kafka, as if an earlier release or another command had written them. None deletes a field."""
        for deployed in self.chain:
            log = self.cluster.partition(deployed.batches_topic, deployed.stage.tasks)
            for at, entry in enumerate(log.entries):
                if entry.key == b"planned":
                    kept = {name: value for name, value in json.loads(entry.value).items() if name not in fields}
                    plan = kept | {name: value for name, value in fields.items() if value is not None}
                    log.entries[at] = replace(entry, value=json.dumps(plan).encode())
