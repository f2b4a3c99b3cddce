"""Lets the product deploy, run and rewind scripts in the test's process, where they all share one warm JVM.

A script normally takes over a process: the driver's, or a `Child` of a deploy or a rewind. Here each is a thread that runs
the same class, without the steps that change a whole process. A script must end with a wait for its queries.
"""

import os
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from operator import attrgetter
from pathlib import Path
from unittest.mock import patch

from sqlalchemy import update

from ops.drivers import control
from ops.scripts.inspect import InspectWorker
from ops.undo.script_process import ScriptProcess
from pipelines.metastore.database import writing
from pipelines.metastore.registry import DriverRow, Registry
from pipelines.script_runtime.driver import ScriptDriver
from pipelines.script_runtime.hosting import program
from pipelines.script_runtime.hosting.intercept import intercept_queries
from pipelines.script_runtime.idle_script import IdleScript
from pipelines.script_runtime.inspection import Inspector
from pipelines.script_runtime.undo_process import session_of
from pipelines.scripts.deployment import stored_code
from statestore.errors import RollforwardError
from tests.support.waiting import await_

# These would change the test's process for good, or end its JVM.
_LEFT_OUT = (
    "pipelines.spark.jvm.end",
    "pipelines.spark.jvm.remove_files",
    "pipelines.script_runtime.hosting.service_environment.keep_in_driver",
    "statestore.runtime.logs.mask_with",
)
# These only cost time at each start: a fork server that starts anyway once it is needed, and a sample for Dagster.
_SKIPPED = (
    "pipelines.driver.servers.local_servers.LocalServers.launch",
    "pipelines.backfill.scripts.service.ScriptBackfills.find_start",
)


def _run_main(bundle):
    program.run_main(bundle, Path(bundle.script))


def _run_stored(row, settings):
    with closing(Registry(settings.metastore)) as registry:
        bundle = stored_code.load(settings, registry, row.name, row.script["code"])
    _run_main(bundle)


# Only one script at a time can have PySpark's calls intercepted.
_starting = threading.Lock()


class _Inspector(Inspector):
    def run(self):
        with _starting, intercept_queries(self._queries, self._start, self._secrets.learn):
            return super().run()

    def _main(self):
        self._note_zone()
        _run_main(self._collect())


class _IdleScript(IdleScript):
    def run_until(self, queries):
        with _starting, intercept_queries(self._queries, self._start, self.secrets.learn):
            return super().run_until(queries)

    def _run_script(self):
        _run_stored(self._row, self._settings)


class _InspectWorker(InspectWorker):
    def __init__(self, settings, request, deployed, stored, *_others):
        self._inspector = _Inspector(request, settings, lambda _packages: (), deployed, stored)


class WarmUndoWorker:
    def __init__(self, row, settings, variables):
        self._row, self._settings, self._variables = row, settings, variables

    def run(self):
        self.session = session_of(_IdleScript(self._row, self._settings, self._variables), self._row, self._settings)
        return []


class _Child:
    report = None

    def __init__(self, worker):
        self._worker = worker

    def result(self):
        return self.call("run")

    def call(self, name, *arguments):
        try:
            return _copied(attrgetter(name)(self._worker)(*_copied(arguments)))
        except RollforwardError as error:
            raise _copied(error) from error


def _copied(message):
    return pickle.loads(pickle.dumps(message))


class _Driver(ScriptDriver):
    def launch(self):
        """Return once it runs, or raise its error."""
        with _starting, intercept_queries(self._queries, self._start_query, self._secrets.learn):
            threads = ThreadPoolExecutor(1, "driver")
            self._running = threads.submit(self.run)
            threads.shutdown(wait=False)
            await_("the driver's start", lambda: self._running.done() or self._is_up())
        if self._running.done():
            self._running.result()

    def _is_up(self):
        row = self._registry.driver(self.name)
        return self._queries.waiters and self._state == row.state == "running"

    def _run_script(self):
        _run_stored(self._row, self._settings)

    def catch_up(self, query):
        self._queries.all()[query].processAllAvailable()

    def look_for_requests(self):
        self._heartbeat.beat_now()

    def end(self):
        """Stop as at SIGTERM, and raise its error if it has failed."""
        self.request_stop()
        try:
            self._running.result(120)
        finally:
            self._lock.close()
            # Its row has this process's id. With another start time, it counts as a process that has ended.
            with writing(self._registry.engine) as connection:
                connection.execute(update(DriverRow).filter_by(pipeline=self.name).values(process_started=1.0))


class WarmScripts(ExitStack):
    """Until it is closed, the scripts of this service run in threads. `drivers` has the running ones by pipeline."""

    def __init__(self, settings):
        super().__init__()
        self.drivers = {}
        self._settings = settings
        self.registry = self.enter_context(closing(Registry(settings.metastore)))
        self.callback(sys.modules.__setitem__, "__main__", sys.modules["__main__"])
        replacements = {
            **dict.fromkeys((*_LEFT_OUT, *_SKIPPED), lambda *_: None),
            "ops.scripts.deploy.filtered_child": self._inspect,
            # A test may have a `Lakehouse` too.
            "ops.undo.scripts.ScriptProcess": ScriptProcess,
            "ops.undo.script_process.filtered_child": self._undo,
            "ops.undo.script_process.ScriptProcess._with_jars": lambda process: process._settings,
            "ops.drivers.control.launch": self._launch,
            "ops.drivers.control.end_driver": self._end_driver,
        }
        for name, replacement in replacements.items():
            self.enter_context(patch(name, replacement))

    def _inspect(self, _entry, arguments, _environment, **_options):
        return nullcontext(_Child(_InspectWorker(self._settings, *_copied(arguments))))

    def _undo(self, _entry, arguments, _environment):
        return nullcontext(_Child(WarmUndoWorker(*arguments)))

    def _launch(self, settings, registry, name, **_options):
        row = registry.pipeline(name)
        row.require_no_rewind()
        if name not in self.drivers:
            self.drivers[name] = _Driver(row, settings, registry, until_end=False)
            self.callback(control.end_driver, registry, name)
            self.drivers[name].launch()
        return os.getpid()

    def _end_driver(self, _registry, name, **_options):
        if (driver := self.drivers.pop(name, None)) is not None:
            driver.end()
        return driver is not None
