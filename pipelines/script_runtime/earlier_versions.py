"""After a PySpark script is replaced, runs its earlier versions to finish the batches that they left unfinished.

This happens before the driver starts the current version.
A script takes over its process, so each version runs in a child process: `pipelines.script_runtime.finisher`.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import structlog

from pipelines.config.settings import Settings
from pipelines.host.child import Child, ChildEnded
from pipelines.host.child_environment import child_environment
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.registry import PipelineDefinition
from pipelines.script_runtime.queries.unfinished import Unfinished, codes_in_use, find_unfinished
from pipelines.scripts.deployment.spark_change import are_for_installed_spark
from pipelines.scripts.deployment.variables import script_folder
from statestore.errors import Unrecoverable
from statestore.failpoints import reach

log = structlog.get_logger()
NOT_REACHED = "the script did not start the query"
_WORKER = "pipelines.script_runtime.finisher:FinishWorker"


class EarlierVersions:
    """Runs the earlier versions of one pipeline's script that have unfinished batches.

    `body` is the pipeline's definition. `is_stopping` ends the work early; the next driver resumes it.
    """

    def __init__(
        self, row: PipelineDefinition, body: PipelineBody, settings: Settings, is_stopping: Callable[[], bool]
    ) -> None:
        self._row, self._body, self._settings, self._is_stopping = row, body, settings, is_stopping

    def note_jars(self) -> None:
        """Remember the jars of this version of the script.

        The version that replaces it may be launched with other packages.
        """
        self._jars_file(self._body["script"]["code"]).write_text(json.dumps(list(map(str, self._settings.spark_jars))))

    def have_work(self) -> bool:
        """Whether an earlier version of the script has left a batch unfinished."""
        return bool(self._find(set()))

    def finish(self) -> None:
        """Run the replaced versions of the PySpark script until the batches that they left unfinished are done.

        Raises `Unrecoverable` if a current query cannot continue.
        """
        skipped: set[str] = set()
        while (found := self._find(skipped)) and not self._is_stopping():
            work = {each for each in found if each.code == found[0].code}
            error = self._run(work, runs_others=False)
            # The script starts this query only after waiting for others. Those may run again unless a later version has
            # changed their state.
            is_newest = codes_in_use(self._row, self._body, self._settings) == {found[0].code}
            if error == NOT_REACHED and is_newest and work <= set(self._find(skipped)):
                error = self._run(work, runs_others=True)
            if work <= set(self._find(skipped)) and not self._is_stopping():
                self._give_up(work, error)
                skipped |= {each.query for each in work}

    def _find(self, skipped: set[str]) -> list[Unfinished]:
        return [each for each in find_unfinished(self._row, self._body, self._settings) if each.query not in skipped]

    def _give_up(self, work: set[Unfinished], error: str) -> None:
        queries = {each.query for each in work}
        if needed := sorted(queries & deployed_chains(self._row).keys()):
            raise Unrecoverable(
                "the previous version of the script could not finish its last batch",
                queries=", ".join(needed),
                error=error,
                hint="fix the cause and start the pipeline again; or deploy the previous version and let it run",
            )
        log.warning("the last batch of a removed query stays unfinished", queries=sorted(queries), error=error)

    def _run(self, work: set[Unfinished], *, runs_others: bool) -> str:
        """Run one replaced version of the script in a child process, to finish its unfinished batches.

        Returns the child's error message; empty if it had none.
        """
        (code,), stages = {each.code for each in work}, {each.query: each.stages for each in work}
        version = next(each for each in self._body["earlier"] if each["script"]["code"] == code)
        # The deployed revision decides on errors, or no deploy could get past a row on which the old code fails.
        script = {**version["script"], "on_error": self._body["script"].get("on_error", "")}
        row, settings = replace(replace(self._row, **version), script=script), self._settings
        if script["packages"] != self._body["script"]["packages"] and self._jars_file(code).exists():
            jars = list(map(Path, json.loads(self._jars_file(code).read_text())))
            if are_for_installed_spark(jars):
                settings = settings.model_copy(update={"spark_jars": jars})
        log.info("finishing a batch with the previous version", revision=row.revision, queries=sorted(stages))
        try:
            with Child(_WORKER, (row, settings, stages, runs_others), child_environment()) as child:
                reach("earlier.spawned")
                return str(child.result(is_cancelled=self._is_stopping))
        except ChildEnded as ended:
            return f"its process exited with code {ended.exit_code}"

    def _jars_file(self, code: str) -> Path:
        return script_folder(self._settings.home, self._row.name) / f"jars-{code[:16]}.json"
