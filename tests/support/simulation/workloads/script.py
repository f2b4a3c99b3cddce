"""A script's query, as the compiler would plan it: triggers, a watermark, one or two stages, and Kafka or files as its sink."""

import json
from collections import Counter
from dataclasses import replace

import pyarrow.compute as pc

from pipelines.config import names
from pipelines.delivery.stage import DELIVERY, DeliveryRunner, delivery_stage
from pipelines.engine.batch_input import internal_branch
from pipelines.engine.program import ArrowSegment, Branch, Program, Routing
from pipelines.engine.runners import ProgramRunner
from pipelines.metastore.statement import Job, deploy_job
from pipelines.operators.event_time import TIME_BYTES
from pipelines.operators.rerouting.routes import ByKey, StoreRoutes, largest, rebuilt, without_suffix
from pipelines.operators.rerouting.tasks import RescaledStage
from pipelines.plan.stage import SCRIPT, NamedStore, Stage, StageInput, StageOutput
from pipelines.scripts.compiler.watermark_clock import USED, TimedOperator, WatermarkClock
from statestore.layouts.named import store_prefix
from tests.support.simulation.file_sink import FileSink, delivered
from tests.support.simulation.metastore import NAME
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.trace import require, require_equal
from tests.support.simulation.workloads.base import Workload, good, late_count
from tests.support.simulation.workloads.operators import NEWEST, ROWS, WATERMARKS, Count, Expire, address, decode

_DELAY_MS = 40_000
_ROUTES = StoreRoutes(
    {
        "counts": ByKey(),
        "noise": ByKey(without_suffix(1)),
        "waiting": ByKey(lambda keys: pc.binary_slice(keys, TIME_BYTES, -4)),
    },
    {NEWEST: largest, "evicted.*": rebuilt},
)
KEPT_ROWS = "keeping the previous version's rows that the sink has not received"


class Script(Workload):
    operations = (*Workload.operations, "replace", "replace", "replace")
    has_processor = keeps_undelivered = False
    variables = ""

    def __init__(self, history):
        super().__init__(history)
        self._has_two_stages, self._has_files = self._random.choice(
            [(False, False), (False, True), (False, True), (False, True), (True, False), (True, True)]
        )
        self.epilogues = ("foreign_claim", None) if self._has_files else ("changed_store", "accepted_loss", None)
        self._evicted_max = self._random.choice([2, 100, 100])
        self._interval_s = self._random.choice([None, None, 0.5])
        self._trigger_records = self._random.choice([0, 0, 7])

    def _send(self, key):
        time_ms = self._time_ms - self._random.choice([0, 0, 0, 1, 2, 6]) * _DELAY_MS
        row = {"number": len(self.sent), "key": f"k{key}", "time": time_ms, "clears": self._random.random() < 0.25}
        self._append(key, row, time_ms)

    def _stages(self, version, tasks):
        def internal(name):
            return StageOutput(names.internal_topic(NAME, name), internal=True)

        output = internal("q") if self._has_files else StageOutput("out")
        last = Stage("q", "q", SCRIPT, {"code": str(version)}, (StageInput("in"),), output, tasks)
        last = replace(last, stores=tuple(map(NamedStore, _ROUTES.stores)), max_records=self._trigger_records)
        last = replace(last, interval_s=self._interval_s)
        stages = [last]
        if self._has_two_stages:
            first = replace(last, name="q_1", output=internal("q_1"))
            stages = [first, replace(last, inputs=(StageInput(first.output.topic),), upstream="q_1")]
        return [*stages, delivery_stage(stages[-1], first_batch=100)] if self._has_files else stages

    def deployment(self, version, tasks):
        stages = self._stages(version, tasks)
        query = {"name": "q", "topic": "", "topics": ["in"], "stages": [each.name for each in stages], "columns": []}
        script = {"file": "job.py", "code": str(version), "packages": [], "queries": [query]}
        job = Job(
            script, tuple(stages), keep=frozenset(map(str, range(version))), keeps_undelivered=self.keeps_undelivered
        )
        return deploy_job(NAME, job, replaces=version > 1)

    def rescaled(self, stages, tasks):
        planned = self._stages(stages[0].definition["code"], tasks)
        return [RescaledStage(each, None if each.kind == DELIVERY else _ROUTES) for each in planned]

    def runner(self, stage):
        if stage.kind == DELIVERY:
            return DeliveryRunner(stage, FileSink(self._history.lake, self._history.faults, ROWS, self._check_version))
        steps, timed = [] if stage.upstream else [Count(int(stage.definition["code"]))], []
        if stage.name == "q":
            steps.append(Expire("number" if stage.upstream else "key", self._evicted_max))
            timed.append(TimedOperator(WATERMARKS, frozenset([USED]), int, evicts=True))
        if not stage.output.internal:
            steps.append(ArrowSegment(address, ROWS))
        branch = internal_branch(ROWS) if stage.upstream else Branch((0,), decode, ROWS)
        clock = WatermarkClock({NEWEST: _DELAY_MS}, tuple(timed))
        program = Program((branch,), Routing.KEY, tuple(steps), bool(timed), stage.output.internal, clock)
        return ProgramRunner(stage, replace(program, runs_user_code=self.has_processor))

    def _check_version(self, rows):
        """A new version delivers no row of an earlier one, unless the user has allowed that or the two have overlapped."""
        if not self._history.trace.logged[KEPT_ROWS] and not self._history.had_rivals:
            versions = {json.loads(row).get("version") for row in rows}
            current = int(SCHEDULER.process.program.row.script["code"])
            require(versions <= {None, current}, f"version {current} delivers rows of {versions}")

    def check(self, triggers, outputs, chain):
        rows = [entry.value for entry in outputs]
        require(all(entry.headers == [("key", entry.key)] for entry in outputs), "a result has lost its header")
        if self._has_files:
            batch_id, rows = self._delivered()[-1]
            require_equal(batch_id, 100 + chain[0].planned["marks"]["trigger"], "the sink's newest batch")
        model = _Model(triggers)
        found = sorted((row["number"], str(row["count"])) for row in map(json.loads, rows))
        require_equal(found, sorted(model.results), "the trigger's rows")
        last = chain[self._has_two_stages]
        require_equal(late_count(last), model.late, "the late rows")
        require_equal(Counter(self._store(chain[0], "counts")), model.counts, "the stored counts")
        require_equal(sorted(self._store(last, "waiting").values()), sorted(model.waiting), "the stored rows")

    def _store(self, log, name):
        prefix = store_prefix(name)
        return {
            key.removeprefix(prefix): int(value) for key, value in self.state_of(log).items() if key.startswith(prefix)
        }

    def _delivered(self):
        batches = delivered(self._history.lake)
        ids = [batch_id for batch_id, _ in batches]
        require_equal(ids, sorted(set(ids)), "the sink's batches")
        return batches

    def is_complete(self, triggers):
        self._delivered()
        return bool(triggers) and _watermark(triggers) == _watermark(triggers[:-1])


def _watermark(triggers):
    return max((record.time_ms - _DELAY_MS for record in good(*triggers)), default=0)


class _Model:
    """The state after some triggers, and the `results` of the last."""

    def __init__(self, triggers):
        self.counts, self.waiting, self.late = Counter(), {}, 0
        evict_ms = 0
        for number, trigger in enumerate(triggers):
            late_ms, evict_ms, self.results = evict_ms, _watermark(triggers[:number]), []
            for record in good(trigger):
                self._add(record, late_ms)
            self.results += [(each, "expired") for each, time_ms in self.waiting.items() if time_ms <= evict_ms]
            self.waiting = {each: time_ms for each, time_ms in self.waiting.items() if time_ms > evict_ms}

    def _add(self, record, late_ms):
        count = self.counts[record.key.encode()] + 1
        self.counts[record.key.encode()] = 0 if record.fields["clears"] else count
        if record.time_ms <= late_ms:
            self.late += 1
        else:
            self.results.append((record.number, str(count)))
            self.waiting[record.number] = record.time_ms
