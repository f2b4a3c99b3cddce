"""The second side of a comparison, which repeats the triggers that Spark has run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial

from pyspark.sql import DataFrame

from pipelines.compare.case import Case, Run
from pipelines.compare.engine import EngineRun
from pipelines.compare.read_only import allow_sinks
from pipelines.compare.side import Outcome, Side
from pipelines.compare.stock import starting_at
from pipelines.config.settings import Settings
from pipelines.driver.servers.supervisor import StoreServers
from pipelines.driver.services import Services
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import PipelineDefinition
from pipelines.script_runtime.hosting.failures import summary
from pipelines.script_runtime.queries.launcher import ScriptSpark
from pipelines.scripts.compiler.session import job_session
from pipelines.scripts.deployment.definition import Inspection
from statestore.errors import InvalidInput


class EngineSide(Side):
    """Runs the assignment's cases on the engine, as a pipeline of the scratch broker."""

    def compare(self, scratch: Settings, deploy: Callable[[Inspection], PipelineDefinition]) -> Outcome:
        """Run the script and its queries. `deploy` registers them with the `scratch` settings, and imports their state."""
        found = self._inspect()
        runs = [self._run_of(case, scratch) for case in self._assignment.cases]
        assert found is not None
        for run in runs:
            run.create_topics()
        chains = deployed_chains(deploy(found))
        allow_sinks()
        done = []
        with closing(StoreServers.of(self._request.pipeline, scratch)) as servers:
            servers.launch()
            for case, run in zip(self._assignment.cases, runs, strict=True):
                frame = self._started[case.number].frame
                spark = ScriptSpark(partial(job_session, frame.sparkSession))
                services = Services(scratch, servers, spark, masked=self._secrets.masked, is_first_revision=True)
                with closing(run.open(frame, chains, services)) as driver:
                    here = self._measured(case, "here", partial(run.run, driver))
                done.append(replace(case, here=here if here.error else self._read_back(case, run, here)))
        return self._outcome(done)

    def _read_back(self, case: Case, run: EngineRun, here: Run) -> Run:
        self._on_progress(case.name, "reading its output")
        try:
            return replace(here, misread=self._secrets.masked(run.read_back()))
        except Exception as error:
            return replace(here, error=f"its output cannot be read: {self._secrets.masked(summary(error))}")

    def _run_of(self, case: Case, scratch: Settings) -> EngineRun:
        planned = next((query.planned for query in self._started if query.case.number == case.number), None)
        if planned is None or planned.compiled is None:
            raise InvalidInput("the script started other queries when it was run again", query=case.name)
        return EngineRun(case, planned, self._folder(case), source=self._settings, scratch=scratch)

    def _is_wanted(self, case: Case) -> bool:
        return any((each.number, each.name) == (case.number, case.name) for each in self._assignment.cases)

    def _prepared(self, case: Case, frame: DataFrame, location: str | None) -> DataFrame:
        (known,) = (each for each in self._assignment.cases if each.number == case.number)
        return starting_at(frame, known.bounds[0])
