"""Opens the state of a point in the script's process, and checks that the code which will replay can read it."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pyspark.sql import DataFrame, SparkSession

from pipelines.checkpoint.state import has_urls, operators_of, relocated
from pipelines.checkpoint.state_copy import StateCopy
from pipelines.checkpoint.state_folder import LocalState, work_folder
from pipelines.config.settings import Settings
from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.stage import fingerprint_of
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.fingerprint import plan_text
from pipelines.scripts.compiler.catalyst.keys import streaming_nodes
from pipelines.scripts.spark_state import rewriter
from pipelines.spark.hadoop import Folder
from pipelines.spark.script_session import job_session
from pipelines.undo.points import SparkPosition
from statestore.errors import DataCorrupted, InvalidInput
from statestore.objects.base import ObjectMissing
from statestore.objects.open import open_objects
from statestore.snapshots.layout import TaskLayout
from statestore.snapshots.repository import Repository

# A rewind checks its point twice, in one process.
_verified: set[Any] = set()
# The operators whose state follows from the plan alone. A Python function could declare other variables in each run.
_FOLLOW_PLAN = frozenset(
    {
        "dedupe",
        "dedupeWithinWatermark",
        "globalLimit",
        "sessionWindowStateStoreSaveExec",
        "stateStoreSave",
        "symmetricHashJoin",
    }
)
_TRIAL_OPTIONS = {
    "spark.sql.shuffle.partitions": "1",
    "spark.sql.streaming.internal.stateStore.partitions": "1",
    # No store stays open for Spark's maintenance once the folder is gone.
    "spark.sql.streaming.stateStore.unloadOnCommit": "true",
}


@contextmanager
def opened_state(
    session: SparkSession, settings: Settings, position: SparkPosition, *, verifies: bool
) -> Iterator[StateCopy | None]:
    """The state of a point; None if it has none. Raises `InvalidInput` if its files are missing or damaged."""
    if position.state is None:
        yield None
        return
    config = settings.snapshot_config()
    assert config is not None
    repository = Repository(open_objects(config.objects), TaskLayout(position.state.prefix, ""))
    with work_folder(session) as work:
        try:
            copy = StateCopy(repository, position.state.index, work)
            if verifies:
                copy.verify(_verified)
            yield copy
        except (ObjectMissing, DataCorrupted) as error:
            message = "a file of the restore point's state is missing or damaged"
            raise InvalidInput(message, key=error.fields.get("key"), hint="rewind to another point") from error


@dataclass(frozen=True)
class _Operator:
    """What an operator stores. `schemas` has Catalyst's types of the key and the value, by store and column family."""

    kind: str
    properties: Any
    schemas: Mapping[tuple[str, str], tuple[Any, Any]]


def state_plan(row: PipelineDefinition, frame: DataFrame, output_mode: str) -> str:
    """A hash of the script's code, Spark's version and the query's plan with all its types."""
    assert row.script is not None
    plan = jvm.analyzed(frame)
    types = [node.schema().catalogString() for node in streaming_nodes(plan)]
    return fingerprint_of([row.script["code"], frame.sparkSession.version, output_mode, plan_text(plan), types])


def why_unreadable(frame: DataFrame, output_mode: str, copy: StateCopy, *, is_same_plan: bool) -> str:
    """Why this query cannot continue from the state; empty if it can. In doubt, Spark runs one batch of it without input.

    is_same_plan: a query with the same `state_plan` has computed the state.
    """
    stored, trial = copy.work / "stored", copy.work / "trial"
    for name, content in copy.descriptions().items():
        (stored / name).parent.mkdir(parents=True, exist_ok=True)
        (stored / name).write_bytes(relocated(name, content, f"file:{stored}") if has_urls(name) else content)
    if is_same_plan and all(each.kind in _FOLLOW_PLAN for each in operators_of(LocalState(stored), copy.index.batch)):
        return ""
    session = job_session(frame.sparkSession)
    for name, value in {**copy.index.conf, **_TRIAL_OPTIONS}.items():
        session.conf.set(name, value)
    with jvm.active(session):
        rewriter.run_empty_batch(session, frame, output_mode, f"file:{trial}")
        then, now = _operators(session, stored, copy.index.batch), _operators(session, trial, 0)
    if len(then) != len(now):
        return f"it had {len(then)} stateful operators then, and the code that will replay has {len(now)}"
    return next(filter(None, map(_difference, then, now, strict=False)), "")


def _operators(session: SparkSession, checkpoint: Path, batch: int) -> list[_Operator]:
    folder, found = Folder(session, f"file:{checkpoint}"), []
    reader = jvm.sql_object("execution.streaming.state.StateSchemaCompatibilityChecker")
    for operator in operators_of(LocalState(checkpoint), batch):
        files = {name: name for name in operator.descriptions if name.endswith("/schema")}
        for store in operator.metadata.get("stateStoreInfo", ()):
            for path in store.get("stateSchemaFilePaths", ())[-1:]:
                files[store["storeName"]] = operator.folder + path.rpartition(f"/{operator.folder}")[2]
        schemas = {}
        for store, name in files.items():
            with folder.stream(name) as stream:
                for family in jvm.items(reader.readSchemaFile(stream)):
                    schemas[store, family.colFamilyName()] = family.keySchema(), family.valueSchema()
        found.append(
            _Operator(operator.kind, json.loads(operator.metadata.get("operatorPropertiesJson") or "{}"), schemas)
        )
    return found


def _difference(then: _Operator, now: _Operator) -> str:
    if then.kind not in ("", now.kind):
        return f"it had the operator {then.kind} then, where the code that will replay has {now.kind}"
    if then.schemas.keys() != now.schemas.keys() or _sorted(then.properties) != _sorted(now.properties):
        return f"the operator {now.kind} had other state variables or modes then"
    types = jvm.sql_object("types.DataType")
    for name, stored in then.schemas.items():
        for part, old, new in zip(("key", "value"), stored, now.schemas[name], strict=True):
            if not types.equalsIgnoreNameAndCompatibleNullability(new, old):
                return f"the {part} of its state was ({_types(old)}) then, and is ({_types(new)}) in the code that will replay"
    return ""


def _sorted(properties: Mapping[str, Any]) -> dict[str, Any]:
    variables = sorted(properties.get("stateVariables", ()), key=lambda each: each["stateName"])
    return {**properties, "stateVariables": variables}


def _types(schema: Any) -> str:
    # The names may hold a script's literals.
    return ", ".join(each.dataType().simpleString() for each in schema.fields())
