"""Starts, replaces and stops drivers on three machines, as the real `decide` tells it to."""

import time
from types import SimpleNamespace

from ops.drivers import driver_status
from ops.drivers.restarts import Action
from ops.drivers.supervision import Observer, Situation, decide
from pipelines.metastore.registry import RUNNING
from pipelines.metastore.statement import start_pipeline
from statestore.errors import Fenced, fault_of
from tests.support.simulation import disks
from tests.support.simulation.programs import Driver, Program
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.trace import require

_MODES = [{}] * 6 + [{"until_end": True}, {"once": True}]


class Supervisor:
    """`driver` is the newest one, which the registry would show. `programs` are all that have not exited."""

    def __init__(self, history):
        self.driver = None
        self.programs = []
        # The homes of machines that are down.
        self.avoided = set()
        self._history = history
        self._attempts = []
        # The last definition under which the pipeline was to run, and when that was.
        self._definition, self._wanted_at = None, 0.0
        driver_status.runs = lambda pid, _started: self.driver.process.name == pid and not self.driver.has_exited
        driver_status.is_elsewhere = lambda _driver: False

    @property
    def drivers(self):
        return [each for each in self.programs if isinstance(each, Driver) and each.process.code is None]

    def tick(self):
        for driver in self.drivers:
            if driver.has_hung and driver is not self.driver:
                # It has lost its lease.
                driver.process.kill()
        for program in [each for each in self.programs if each.has_exited]:
            self.programs.remove(program)
            self._history.on_exit(program)
        metastore = self._history.metastore
        if metastore.row.desired == RUNNING:
            self._definition, self._wanted_at = (metastore.row, metastore.body), time.time()
        situation = self._situation(metastore.row)
        is_expected = self.driver is None or self.driver.process.code == 0
        decision = decide(situation, Observer(seen_s=time.time() - self._wanted_at, expected_stop=is_expected))
        if situation.ends_count:
            self._attempts.clear()
        if decision.action is not Action.WAIT:
            self._act(decision.action, situation)

    def _situation(self, row):
        driver = self.driver and _driver_row(self.driver)
        status = driver_status._status(row.name, row.desired, driver, [], 0)
        return Situation(status, driver, row.deployed_at, time.time(), attempts=self._attempts, is_taken_over=True)

    def _act(self, action, situation):
        self._history.trace.note(f"supervisor: {action}")
        require(
            (action is Action.STOP) != (situation.status.desired == RUNNING), f"{action} is against the desired state"
        )
        if action is Action.STOP:
            self.driver.process.kill()
            return
        if situation.status.alive:
            require(self.driver.has_hung or time.time() - self.driver.heartbeat_at > 1, "a healthy driver is replaced")
            # A driver on a machine that cannot be reached lives on.
            if SCHEDULER.random.random() < 0.5:
                self.driver.process.kill()
        if action is Action.REPLACE:
            times = dict.fromkeys(("detected_at", "ended_at"), time.time())
            self._attempts.append(
                SimpleNamespace(attempt=len(self._attempts) + 1, in_outage=situation.in_outage, **times)
            )
        self.start_driver()

    def _idle_machine(self):
        used = {each.settings.home for each in self.programs}
        idle = [settings for settings in self._history.machines if settings.home not in used]
        idle = [settings for settings in idle if settings.home not in self.avoided] or idle
        return idle and SCHEDULER.random.choice([idle[0], *idle[:2]])

    def start_driver(self):
        """Its definition is outdated if the pipeline has been stopped, as for a driver that was slow to start."""
        if not (settings := self._idle_machine()):
            return
        faults = self._history.faults
        disks.disturb(settings, faults)
        if faults.is_on and SCHEDULER.random.random() < 0.25:
            settings = settings.model_copy(update={"max_records_per_batch": 3})
        if faults.is_on and SCHEDULER.random.random() < 0.2:
            # Its protocol is that of the releases without tasks in the driver.
            settings = settings.model_copy(update={"tasks_in_driver": False})
        mode = SCHEDULER.random.choice(_MODES) if faults.is_on else {}
        self.driver = Driver(self._history, settings, *self._definition, mode)
        self.programs.append(self.driver)

    def start_command(self, work):
        self.programs.append(Program(SCHEDULER.random.choice(self._history.machines[:2]), work))
        return self.programs[-1]

    # What commands call in `ops.drivers.control`.

    def start(self, _settings, metastore, name, **_):
        metastore.execute(start_pipeline(name))

    def end_running(self, *_):
        driver = self.driver
        driver.stop_requests = SCHEDULER.random.choice([1, 1, 2])
        while not driver.has_exited:
            if driver.has_hung:
                # The stop's timeout expires.
                driver.process.kill()
            time.sleep(0.05)


def _driver_row(driver):
    error = driver.error
    states = {0: "stopped", 1: "fenced" if isinstance(error, Fenced) else "failed"}
    return SimpleNamespace(
        pid=driver.process.name,
        state=states.get(driver.process.code, RUNNING) if driver.has_exited else RUNNING,
        error=type(error).__name__,
        is_transient=error is not None and fault_of(error) is not None,
        servers=[],
        progress=driver.progress,
        heartbeat_at=driver.heartbeat_at,
        **dict.fromkeys(("started_at", "process_started"), driver.started_at),
        **dict.fromkeys(("host", "agent"), driver.settings.home.name),
        **dict.fromkeys(("metrics_port", "spark_url")),
    )
