"""What an operator does to the pipeline. Each command is a process that faults strike, and is repeated if it fails."""

import time
from collections import Counter
from contextlib import nullcontext
from functools import partial

from ops.actions import generation as generation_steps
from ops.actions.rescale import RescalePlan, rescale
from pipelines.admin import generation
from pipelines.admin.recover_at import recover_at
from pipelines.admin.reset import Target, reset
from pipelines.admin.stages import abort_open
from pipelines.metastore.deploy import deployed_chains, deployed_stages
from pipelines.metastore.statement import start_pipeline, stop_pipeline
from pipelines.reads.as_of import point_store
from pipelines.script_runtime.queries.old_rows import require_recomputable
from pipelines.undo.on_engine import EngineRewind
from statestore.errors import InvalidInput
from statestore.snapshots.collect import collect_garbage
from statestore.snapshots.service import Snapshots
from tests.support.simulation.faults import COMPACTION
from tests.support.simulation.metastore import NAME
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.trace import require, require_equal
from tests.support.simulation.workloads.base import KEYS

_WITHIN_BATCH = ("commit.committed", "chain.planned", "chain.between-stages", "trigger.continued")


def connect_commands(metastore, control):
    """Have commands use this metastore, and start and end drivers through `control`."""
    generation.execute = metastore.execute
    generation.metastore = lambda _settings: nullcontext(metastore)
    generation_steps.require_current = lambda _settings: None
    generation_steps.control = control


class Operator:
    """Runs one operation at a time. `done` counts them by name."""

    def __init__(self, history):
        self.done = Counter()
        # Whether a driver has asked for --keep-undelivered, and whether a replacement has had it.
        self.must_keep_rows = self.has_kept_rows = False
        self._history, self._metastore, self._supervisor = history, history.metastore, history.supervisor
        self._name = self._work = self._command = None
        # The restore point of a rewind whose plan is stored.
        self._point = None
        connect_commands(self._metastore, self._supervisor)

    @property
    def is_busy(self):
        return self._command is not None

    def begin(self, name):
        self._history.trace.note(f"OPERATION {name}")
        self._name, self._work = name, getattr(self, f"_{name}")
        if name == "rescale":
            others = [tasks for tasks in (1, 2, 3, 4) if tasks != self._chain[0].stage.tasks]
            self._work = partial(self._rescale, SCHEDULER.random.choice(others))
        self._command = self._supervisor.start_command(self._work)

    def tick(self):
        if self.must_keep_rows and self._command is None:
            self.begin("keep")
        if self._command is None or not self._command.has_exited:
            return
        if self._command.process.code == 0:
            self.done[self._name] += 1
            self._command = None
        elif self._name == "collect":
            self._command = None
        elif self._name != "rescale" or self._history.ledger.is_settled or self._metastore.row.desired != "running":
            self._command = self._supervisor.start_command(self._work)

    @property
    def _chain(self):
        return deployed_chains(self._metastore.row)["q"]

    def _stop(self):
        self._metastore.execute(stop_pipeline(NAME))
        self._supervisor.end_running()

    def _start(self):
        self._metastore.execute(start_pipeline(NAME))

    def _restart(self, _settings):
        self._stop()
        time.sleep(SCHEDULER.random.choice([0, 0, 4]))
        self._start()

    def _replace(self, settings):
        # A version is often replaced because it fails.
        if self._history.faults.is_on and SCHEDULER.random.random() < 0.85:
            self._history.workload.send(SCHEDULER.random.sample(range(KEYS), 3))
            points = [*SCHEDULER.random.sample(_WITHIN_BATCH, 2), "delivery.written"]
            # The first task to reach this point has committed, and the others may not have.
            points = SCHEDULER.random.choice([points, ["commit.committed"]])
            self._history.faults.kill_at(self._supervisor.driver, points)
            self._stop()
            if SCHEDULER.random.random() < 0.4:
                self._history.faults.count(COMPACTION)
                self._history.compact()
        row, keeps = self._metastore.row, False
        if row.script is not None:
            try:
                is_running = not self._supervisor.driver.has_exited
                require_recomputable(row, self._metastore.body, settings, is_running=is_running)
            except InvalidInput as error:
                keeps = True
                require(
                    self._history.ledger.has_lost_rollback_point or self._supervisor.drivers,
                    f"a replacement was rejected: {error}",
                )
        self._deploy_next(keeps=keeps)

    def _keep(self, _settings):
        self._deploy_next(keeps=True)
        self.must_keep_rows = False

    def _deploy_next(self, *, keeps):
        workload = self._history.workload
        workload.keeps_undelivered = keeps
        self.has_kept_rows |= keeps
        self._metastore.execute(workload.deployment(self._metastore.row.revision + 1, self._chain[0].stage.tasks))
        if self._history.ledger.is_partly_committed:
            self.done["replace while only some tasks have committed"] += 1
        self._start()

    def _rescale(self, tasks, settings):
        row, stages = self._metastore.row, [each.stage for each in self._chain]
        plan = {} if stages[0].tasks == tasks else {"q": self._history.workload.rescaled(stages, tasks)}
        rescale(settings, self._metastore, row, RescalePlan(plan))
        require_equal(self._chain[0].stage.tasks, tasks, "the tasks after a rescale")

    def _rewind(self, settings):
        self._stop()
        results = self._history.results
        if batches := [batch for batch in results.triggers_at if batch >= results.floor]:
            results.going_to, results.is_reset = SCHEDULER.random.choice(batches[-3:]), False
            try:
                recover_at(self._chain[0], settings, self._metastore, batch=results.going_to, at_ms=None)
                require(results.going_to is None, "a rewind has returned without committing")
            except InvalidInput as error:
                require(self._history.may_lack_past, f"a rewind was rejected: {error}")
                if self._history.ledger.is_half_rewritten:
                    self._reset(settings)
        self._start()

    def _restore(self, settings):
        self._stop()
        self._point = self._point or self._checked_point(settings)
        if self._point is not None:
            results = self._history.results
            results.going_to, results.is_reset = self._point.batch, False
            try:
                done = EngineRewind(self._chain, settings, self._metastore, removes_rows=False).apply(self._point)
                require(results.going_to is None or done.as_batch is None, "a restore has returned without committing")
                self.done["restore that has committed"] += 1
            except InvalidInput as error:
                require(self._history.faults.has_damaged, f"a checked restore has failed: {error}")
                self._reset(settings)
        self._point = None
        self._start()

    def _checked_point(self, settings):
        """Draw one of the query's points. None if there is none, or if it is rejected for a true reason."""
        abort_open(self._chain, settings)
        points, results = point_store(self._chain[0], settings), self._history.results
        if not (entries := [each for each in points.entries() if not each.is_undone]):
            return None
        point = points.read(SCHEDULER.random.choice(entries))
        is_before_reset = max(point.batch, 0) < results.floor
        try:
            EngineRewind(self._chain, settings, self._metastore, removes_rows=False).check(point)
        except InvalidInput as error:
            require(is_before_reset or self._history.faults.has_damaged, f"a restore was rejected: {error}")
            return None
        require(not is_before_reset, "a restore would cross a reset")
        require(point.batch in results.triggers_at, "a point is undone, or within a trigger")
        return point

    def _reset(self, settings):
        self._stop()
        results = self._history.results
        results.going_to, results.is_reset = -1, True
        reset(self._chain[0], settings, self._metastore, Target("earliest"), dry_run=False)
        require(results.going_to is None, "a reset has returned without committing")
        self._start()

    def _collect(self, settings):
        snapshots = Snapshots(settings.snapshot_config())
        for deployed in deployed_stages(self._metastore.row):
            for spec in deployed.task_specs(settings.states):
                repository = snapshots.repository(spec, deployed.batches_topic_id)
                newest = repository.batches()[-settings.snapshot_keep :]
                collect_garbage(repository, snapshots.config)
                require(len(repository.batches()) >= len(newest), "garbage collection has kept too few snapshots")
