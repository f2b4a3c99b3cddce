"""The process of one side of `rollforward compare`."""

import tempfile
from contextlib import closing
from functools import partial
from typing import IO

from ops.scripts.inspect import jars_of
from ops.terminal.output import log_to_stderr
from pipelines.admin.generation import NextGeneration
from pipelines.admin.spark_state import load_query
from pipelines.compare.engine_side import EngineSide
from pipelines.compare.side import Assignment, Outcome
from pipelines.compare.spark_side import SparkSide
from pipelines.config.names import spark_folder
from pipelines.config.settings import Settings
from pipelines.host.child import Worker, report_progress
from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.statement import Job, deploy_job
from pipelines.script_runtime.hosting import service_environment
from pipelines.scripts.deployment.definition import Inspection
from pipelines.spark import jvm
from statestore.kafka.admin import Admin
from statestore.runtime.logs import only_warnings


class Side(Worker):
    """The child process. It runs the engine's side if there are `scratch` settings, and otherwise Spark's."""

    def __init__(self, assignment: Assignment, scratch: Settings | None) -> None:
        log_to_stderr()
        service_environment.keep_in_driver(assignment.source)
        self._assignment, self._scratch = assignment, scratch

    def run(self) -> Outcome:
        with only_warnings():
            return _run(self._assignment, self._scratch)

    def close(self) -> None:
        jvm.discard(spark_folder(self._assignment.source.home, self._assignment.request.pipeline))


def _run(assignment: Assignment, scratch: Settings | None) -> Outcome:
    jars = partial(jars_of, assignment.source)
    if scratch is None:
        return SparkSide(assignment, jars, report_progress).compare()
    with tempfile.TemporaryFile(dir=scratch.home) as spool:
        deploy = partial(_deploy, assignment, scratch, spool)
        return EngineSide(assignment, jars, report_progress, spool).compare(scratch, deploy)


def _deploy(assignment: Assignment, scratch: Settings, spool: IO[bytes], found: Inspection) -> PipelineDefinition:
    pipeline = assignment.request.pipeline
    imports = frozenset(name for query in found.imports for name in query.stages)
    job = Job(found.script.to_json(), found.stages, imports=imports)
    with closing(Registry(scratch.metastore)) as registry:
        execute(deploy_job(pipeline, job), scratch)
        if found.imports:
            source = Admin(assignment.source.kafka_config())
            with NextGeneration(registry.pipeline(pipeline), scratch, registry, report_progress) as generation:
                generation.begin([each.stage for name, each in generation.old.items() if name in imports])
                for query in found.imports:
                    load_query(generation, query, spool, scratch, source)
                generation.switch()
        return registry.pipeline(pipeline)
