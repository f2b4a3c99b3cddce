"""The process of one side of a preview, for one pipeline."""

import os
import shutil
from functools import partial

from ops.scripts.deploy import Inspecting
from ops.scripts.inspect import jars_of
from ops.terminal.output import log_to_stderr
from pipelines.compare.preview.case import Place, Reached
from pipelines.compare.preview.side import PreviewSide
from pipelines.config.settings import load_settings
from pipelines.host.child import Worker, report_progress
from pipelines.host.processes import runs
from pipelines.script_runtime.hosting import service_environment
from pipelines.scripts.spark_state.script import Importing
from pipelines.spark import jvm
from statestore.runtime import logs


class SideWorker(Worker):
    """Runs the script up to its first wait. The parent then calls the methods of `side`."""

    def __init__(self, script: Inspecting, place: Place, is_new: bool) -> None:
        log_to_stderr()
        settings = load_settings()
        service_environment.keep_in_driver(settings, script.own)
        if not settings.spark_master.startswith("local"):
            # A cluster's executors would have no sandbox.
            kept = {name: value for name, value in settings.spark_conf.items() if name != "spark.master"}
            settings = settings.model_copy(update={"spark_master": "local[*]", "spark_conf": kept})
        jvm.use_quick_compiler()
        self._scratch, self._parent = place.scratch, os.getppid()
        jars, importing = partial(jars_of, settings), Importing(script.waiting, None, report_progress)
        known = script.deployed, script.stored
        self.side = PreviewSide(script.request, settings, jars, *known, importing, place, is_new=is_new)
        logs.mask_with(self.masked)
        self._quiet = logs.only_warnings()
        self._quiet.__enter__()

    def run(self) -> Reached:
        return self.side.reach()

    def close(self) -> None:
        try:
            self.side.take_back()
        finally:
            jvm.discard(self.side.work)
            if not runs(self._parent):
                shutil.rmtree(self._scratch, ignore_errors=True)

    def masked(self, text: str) -> str:
        return self.side.secrets.masked(text)
