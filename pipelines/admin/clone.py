"""Copies a pipeline as of an earlier batch into a new one with its own topics, ids and groups. The original is only
read.

    0 check    the clone writes nowhere that the original does, and every query's state at that batch can be rebuilt.
               So a rejected clone leaves no partial copy
    1 deploy   the same SQL or script under the new name, with its new destinations. The definition names its origin,
               and a query with an origin does not start until its batch log marks the copy as complete
    2 own      fence the clone's driver and task ids, and record in its batch log what is being copied
    3 copy     rebuild the state from the original's snapshots, and commit it in one transaction: the stores, the
               tasks' commit records, the "done" record, the source offsets and the completion mark

A stateless query has no store, so only its source offsets are copied. A SQL sink starts at the beginning of the clone's
result topic. If the command is killed before a stage's transaction commits, nothing of that stage is copied: run `clone`
again to resume, or `drop` to remove the clone.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from typing import Any

from pipelines.admin.clone_script import ScriptClone, ScriptOptions
from pipelines.admin.clone_sql import clone_sql
from pipelines.admin.recover_at import one_by_one
from pipelines.admin.replay_input.query import ranges_of
from pipelines.admin.stages import StageState, content_of, internal_end, rewrite_of
from pipelines.config import names
from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY
from pipelines.metastore.deploy import DeployedStage, deployed_chains, deployed_stages, log_of, require_unchanged
from pipelines.metastore.embedded import deploy
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan import Query
from pipelines.plan.sink import SQL_SINK
from pipelines.reads.as_of import PastVersion, common_batch, past_version, require_point_in_time_reads
from statestore.errors import InvalidInput
from statestore.failpoints import reach
from statestore.kafka.admin import Admin
from statestore.layouts.local import is_local
from statestore.log.batch_log import COPIED, COPYING, ORIGIN, PARTIAL, PLAN_PREFIX, Planned, Range, encode_fields
from statestore.server.rewrite import Rewrite

Progress = Callable[[str, str], None]


@dataclass(frozen=True)
class Cloned:
    """One query of a clone: the batch that it was copied at, and its number of keys.

    `copied_now` is False if an earlier run copied it.
    """

    query: str
    batch: int
    keys: int
    copied_now: bool

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def clone(
    row: PipelineDefinition,
    name: str,
    settings: Settings,
    registry: Registry,
    *,
    batch: int | None,
    at_ms: int | None,
    on_progress: Progress = lambda _step, _detail: None,
    destinations: Mapping[str, str] | None = None,
    options: ScriptOptions | None = None,
    accepts_compaction: bool = False,
) -> list[Cloned]:
    """Create or complete the clone `name`, without starting it.

    `destinations` maps the topics, paths and tables that the original names to the clone's. With `accepts_compaction`,
    a source table's topic may have lost tombstones since the batch. Raises `InvalidInput` or `OutOfReach` if the clone is
    impossible.
    """
    if names.require_name(name, "pipeline") == row.name:
        raise InvalidInput("a clone needs a different name from its original", pipeline=name, hint="change --as")
    chains, is_new = deployed_chains(row), registry.find(name) is None
    firsts = [stages[0] for stages in chains.values() if stages[0].stage.kind != SQL_SINK]
    _require_independent(row)
    if row.sql and options not in (None, ScriptOptions()):
        hint = "leave them out for a SQL pipeline"
        raise InvalidInput("--env and --allow-custom-writes are for PySpark scripts", pipeline=row.name, hint=hint)
    sql = row.sql and clone_sql(row, name, destinations or {}, settings)
    script = None if sql else ScriptClone(row, name, settings, registry, destinations or {}, options or ScriptOptions())
    queries = (
        [first.stage.query for first in firsts] if sql else [each["name"] for each in (row.script or {})["queries"]]
    )
    if batch is not None and len(queries) > 1:
        message = "batch numbers are per query, and this pipeline has several queries"
        raise InvalidInput(message, queries=", ".join(queries), hint="give a time with --at instead")
    for original in deployed_stages(row):
        require_point_in_time_reads(original, settings, store=False)
        require_unchanged(original, Admin(settings.kafka_config()))
    starts = () if script is None else script.spark_starts(batch, at_ms)
    # Check only for a new clone: queries that an earlier run has copied no longer need their past state.
    for first in firsts if is_new else ():
        _look(chains[first.stage.query], settings, batch, at_ms, on_progress, accepts_compaction)
    made = _deploy_sql(row, sql, name, settings, registry) if script is None else script.deploy(starts)
    reach("clone.deployed")
    copy_of = {copy.stage.name: copy for copy in deployed_stages(made)}
    for original in deployed_stages(row):
        if original.stage.kind == SQL_SINK:
            _mark_sink(copy_of[original.stage.name], row.name, settings)
        else:
            _require_alike(original, copy_of.get(original.stage.name))

    def copied(first: DeployedStage) -> Cloned:
        stages, done = chains[first.stage.query], list[Cloned]()
        wanted = _wanted(stages, settings, batch, at_ms)
        for original in stages:
            copy = copy_of[original.stage.name]
            done.append(_Copying(original, copy, settings, *wanted, on_progress, accepts_compaction).run())
            # The first stage may have been copied by an earlier run. The others must have the same batch.
            wanted = done[0].batch, None
        return replace(done[-1], keys=sum(each.keys for each in done))

    return [*one_by_one(firsts, copied), *(Cloned(each.query, each.batch, 0, copied_now=is_new) for each in starts)]


def _deploy_sql(
    row: PipelineDefinition, sql: str, name: str, settings: Settings, registry: Registry
) -> PipelineDefinition:
    # A stateless query has a task for each partition of its source, whatever the settings say.
    stateful = (each.stage.tasks for each in deployed_stages(row) if not each.stage.stateless)
    own = settings.model_copy(update={"tasks": min(stateful, default=settings.tasks)})
    return deploy(sql, name, own, registry, origin=row.name)[0]


def _mark_sink(sink: DeployedStage, origin: str, settings: Settings) -> None:
    """Let the SQL sink of a clone start. It has nothing to copy."""
    if sink.origin:
        with closing(rewrite_of(sink, settings)) as rewrite:
            rewrite.take()
            rewrite.own({ORIGIN: encode_fields(state=COPIED, pipeline=origin, batch=-1, keys=0)})


def _wanted(
    stages: Sequence[DeployedStage], settings: Settings, batch: int | None, at_ms: int | None
) -> tuple[int | None, int | None]:
    """The batch or time at which to copy each stage of a query. Several stages are all copied at one common batch.

    A script's sink gets a trigger's rows at its end, and until then they are in a topic that is not copied. So such a
    query is copied at a batch that ends a trigger. Raises `InvalidInput` if `batch` does not.
    """
    if len(stages) == 1:
        return batch, at_ms
    found, last = common_batch(stages, settings, batch=batch, at_ms=at_ms), stages[-1]
    while (
        last.stage.kind == DELIVERY and (done := log_of(last, settings).done_record(found)) and PARTIAL in done.progress
    ):
        found -= 1
    if batch not in (None, found):
        hint = f"choose batch {found}, which ends one" if found >= 0 else "choose a later batch that ends one"
        raise InvalidInput("the batch is in the middle of a trigger", query=last.stage.query, batch=batch, hint=hint)
    return found, None


def _look(
    stages: Sequence[DeployedStage],
    settings: Settings,
    batch: int | None,
    at_ms: int | None,
    on_progress: Progress,
    accepts_compaction: bool,
) -> None:
    """Before a clone is created, raise any error that would prevent the query's copy, without changing anything."""
    batch, at_ms = _wanted(stages, settings, batch, at_ms)
    for original in stages:
        with past_version(
            original, settings, batch=batch, at_ms=at_ms, store=False, on_progress=on_progress
        ) as version:
            _starting_point(version, settings, original, accepts_compaction)
            if not original.stage.stateless:
                version.check()


def _starting_point(
    version: PastVersion, settings: Settings, copy: DeployedStage, accepts_compaction: bool
) -> tuple[tuple[Range, ...], StageState]:
    """The input offsets at which a stage of a cloned pipeline continues, and its non-store state, such as stream time.

    Raises if they cannot be determined.
    """
    now, admin = version.cut.driver.planned, Admin(settings.kafka_config())
    if now is None or version.cut.batch < 0:
        raise InvalidInput(
            "no batch had been committed at that point",
            query=copy.stage.query,
            hint="choose a later time, or run the pipeline first",
        )
    state = StageState.of(version, settings)
    if copy.stage.upstream:
        return internal_end(copy, admin), state
    return ranges_of(version, now, admin, accepts_compaction=accepts_compaction), state


@dataclass(frozen=True)
class _Copying:
    """Copies one stage's state from the original pipeline to its clone."""

    original: DeployedStage
    copy: DeployedStage
    settings: Settings
    batch: int | None
    at_ms: int | None
    on_progress: Progress
    accepts_compaction: bool

    def run(self) -> Cloned:
        """Copy one stage's state and source offsets to the cloned pipeline, unless an earlier `clone` command has."""
        log = log_of(self.copy, self.settings)
        # The clone's own batch log also lacks the mark if someone has tried to start it.
        is_ours = self.copy.origin == self.original.pipeline
        found = log.driver_log(uncommitted=True)
        is_in_use = found.epoch >= 0 or found.planned is not None
        if is_in_use and not found.origin and not is_ours:
            # Reject before taking the transactional id, which would fence the other pipeline's driver.
            raise self._taken()
        with closing(rewrite_of(self.copy, self.settings)) as rewrite:
            rewrite.take()
            before = log.driver_log()
            if before.origin.get("state") == COPIED and before.origin["pipeline"] == self.original.pipeline:
                return Cloned(self.copy.stage.query, before.origin["batch"], before.origin["keys"], copied_now=False)
            if before.planned is not None:
                raise self._taken()
            with past_version(
                self.original,
                self.settings,
                batch=self.batch,
                at_ms=self.at_ms,
                store=False,
                on_progress=self.on_progress,
            ) as version:
                return self._write(rewrite, version)

    def _taken(self) -> InvalidInput:
        hint = "choose another name"
        return InvalidInput("another pipeline already has this name", pipeline=self.copy.pipeline, hint=hint)

    def _write(self, rewrite: Rewrite, version: PastVersion) -> Cloned:
        stage, batch = self.copy.stage, version.cut.batch
        ranges, state = _starting_point(version, self.settings, self.copy, self.accepts_compaction)
        keys = sum(not is_local(key) for content in content_of(version, stage.tasks).values() for key, _ in content)
        origin = {"pipeline": self.original.pipeline, "batch": batch, "keys": keys}
        self.on_progress(stage.query, "taking ownership of its tasks")
        if rewrite.own({ORIGIN: encode_fields(state=COPYING, **origin)}).planned is not None:
            raise InvalidInput(
                "the clone was started before it was complete",
                pipeline=self.copy.pipeline,
                hint="drop the clone and clone again",
            )
        reach("clone.marked")
        self.on_progress(stage.query, f"copying {keys:,} keys")
        records = {
            ORIGIN: encode_fields(state=COPIED, **origin),
            PLAN_PREFIX + stage.fingerprint.encode(): stage.text.encode(),
        }
        planned = Planned(batch, stage.fingerprint, ranges)
        state.commit(rewrite, self.copy, content_of(version, stage.tasks), planned, records)
        return Cloned(stage.query, batch, keys, copied_now=True)


def _require_independent(row: PipelineDefinition) -> None:
    """Reject a pipeline with a query that reads another's result.

    A clone's result topics start empty, so such a query would miss the earlier results.
    """
    plans = [each.stage for each in deployed_stages(row) if each.stage.kind != SQL_SINK]
    records = (row.script or {}).get("queries", ())
    results = {stage.output.topic for stage in plans if not stage.output.internal} | {q["topic"] for q in records}
    readers = [stage.query for stage in plans if any(source.topic in results for source in stage.inputs)]
    if readers := readers + [query["name"] for query in records if results & set(query["topics"])]:
        raise InvalidInput(
            "queries that read each other's results cannot be cloned",
            queries=", ".join(dict.fromkeys(readers)),
            hint="the clone's result topics would start empty; deploy it under another name with other destinations instead",
        )


def _require_alike(original: DeployedStage, copy: DeployedStage | None) -> None:
    """Raise `InvalidInput` if a cloned pipeline's query plan differs from that of the pipeline it was copied from.

    The SQL is the same, but it may resolve differently now.
    """
    if copy is None:
        different = ["stages"]
    elif original.sql is not None and copy.sql is not None:
        different = _differences(original.sql, copy.sql)
    else:
        fields = ["name", "kind", "tasks", "stores", "state_schema", *([] if copy.stage.upstream else ["inputs"])]
        different = [name for name in fields if getattr(original.stage, name) != getattr(copy.stage, name)]
    if different:
        raise InvalidInput(
            "the clone's plan differs from the original's",
            query=original.stage.query,
            differs=", ".join(different),
            hint="drop the clone, and clone again or deploy the pipeline under another name",
        )


def _differences(original: Query, copy: Query) -> list[str]:
    fields = (
        "name",
        "tasks",
        "source",
        "where",
        "group_by",
        "aggregates",
        "layouts",
        "key_format",
        "window",
        "emission",
        "changelog",
    )
    # A stateless copy has more tasks if the source has gained partitions, and no state that depends on their number.
    compared = [name for name in fields if name != "tasks" or not original.stateless]
    return [name for name in compared if getattr(original, name) != getattr(copy, name)]
