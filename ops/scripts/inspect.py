"""The process in which `rollforward deploy` runs a script."""

import os
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from infra.errors import InfraError
from ops.machine.environment import script_jars
from ops.terminal.output import log_to_stderr, note
from pipelines.config.settings import Settings, load_settings
from pipelines.host.child import Worker
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.stage import Stage
from pipelines.script_runtime.hosting import service_environment
from pipelines.script_runtime.inspection import Inspector
from pipelines.scripts.deployment.definition import Inspection, Packages, Request, Script
from pipelines.scripts.deployment.lineage import records_of
from pipelines.scripts.spark_state.script import Importing
from pipelines.spark import jvm
from statestore.errors import InvalidInput
from statestore.runtime import logs


def jars_of(settings: Settings, packages: Packages) -> list[Path]:
    """The jars for a script that asks for these packages. Raises `InvalidInput` if one cannot be downloaded."""
    try:
        found = script_jars(packages.coordinates, packages.repositories, packages.excludes, settings.package_dir)
        return [*found, *settings.spark_jars]
    except InfraError as error:
        raise InvalidInput(str(error).removesuffix(f" hint: {error.hint}"), hint=error.hint) from None


class InspectWorker(Worker):
    """Runs a script far enough to learn its queries. The rest of it is not run.

    own: the service's variables. This process has started with those that an earlier deploy has saved, too.
    spool: the descriptor of the file that takes imported state.
    """

    def __init__(
        self,
        request: Request,
        deployed: Script | None,
        stored: Mapping[str, Sequence[Stage]],
        waiting: Collection[str],
        spool: int | None,
        own: Mapping[str, str],
    ) -> None:
        log_to_stderr()
        settings = load_settings()
        service_environment.keep_in_driver(settings, own)
        # The check of an import reads all state.
        if not (request.start_from or waiting):
            jvm.use_quick_compiler()
        file = None if spool is None else os.fdopen(spool, "wb")
        importing = Importing(waiting, file, lambda query, detail: note(f"{query}: {detail}"))
        self._inspector = Inspector(request, settings, partial(jars_of, settings), deployed, stored, importing)
        self._needs_clean_up = True

    def run(self) -> Inspection:
        try:
            return self._inspector.run()
        finally:
            self._needs_clean_up = False

    def begin_undo(self, row: PipelineDefinition, settings: Settings) -> bool:
        """Serve the rewind for which this code was checked, if its script need not run again. `row` is its definition."""
        # Imported late, because a deploy does without.
        from pipelines.script_runtime.undo_process import ScriptSession

        started = self._inspector.live_queries()
        if any(each.name not in started for each in records_of(row)):
            return False
        self.session = ScriptSession(row, settings, started, self._inspector.secrets)
        logs.mask_with(self.masked)
        self._needs_clean_up = True
        return True

    def close(self) -> None:
        try:
            if self._needs_clean_up:
                self._inspector.take_back()
        finally:
            jvm.discard(self._inspector.work)

    def masked(self, text: str) -> str:
        return self._inspector.secrets.masked(text)
