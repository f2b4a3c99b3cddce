"""Validates a statement against the current definitions, and computes the changes it makes.

`validate` is the only place that accepts a pipeline statement. It sees the definitions after all earlier commands. Only
if they allow the statement does it check Kafka and create the topics that the definition needs. The changes it returns
are complete, so replay never validates again.

Definitions by kind:

    pipeline   <name>    {"sql", "sources": [{name, topic}], "queries": [{plan, batches_topic_id, changelog_topic_id}],
                         "deployed_at"}. `queries` has an entry per stage, with `internal_topic_id` if another follows.
                         A clone also has "origin", and a replaced pipeline "revision" and "retired" (`replacement.py`).
                         A rescale or an import adds "generation" and, while it lasts, "next" (`generations.py`).
    code       <name>    {"archive"}: the files of a PySpark script (`jobs.py`); or {"sql"}: replaced SQL (`revisions.py`)
    desired    <name>    {"state": "running" or "stopped"}, and "backfill" if it has a schedule (`schedules.py`)
    result     <topic>   {"pipeline"}: the topic's only writer, apart from INSERT INTO queries
    relation   <NAME>    a stream or table created by a single statement (`relations.py`)
    dropped    <name>    {"topics": {topic: id}, "groups": […]}: resources of a dropped pipeline that are to be deleted.
                         For DROP … DELETE TOPIC the name is `topic <topic>`, which is not a valid pipeline name.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from pipelines.config import names
from pipelines.metastore.checkpoint_uses import (
    Cause,
    CheckpointUse,
    after_report,
    after_start,
    after_stop,
    uses_of,
    with_uses,
)
from pipelines.metastore.command import CODE, PIPELINE, Change, drop, is_code_of, put
from pipelines.metastore.letter_topics import LetterResources, letter_topics
from pipelines.metastore.missing_history import require_history
from pipelines.metastore.pipeline_body import (
    PipelineBody,
    SourceEntry,
    StageEntry,
    StateTopicIds,
    all_entries,
    pending_entries,
    stages_of,
    state_topics,
)
from pipelines.metastore.replacement import (
    next_revision,
    require_compatible,
    sql_changes,
    stored_editions,
    with_changes,
)
from pipelines.metastore.results import ResultTopics, plans_to_deploy
from pipelines.metastore.revisions import kept_sql, with_history
from pipelines.metastore.schedules import schedule_of, with_schedule
from pipelines.metastore.statement import DEPLOY, KINDS, SCHEDULE, SQL, START, STOP, Statement
from pipelines.plan import Query
from pipelines.plan.backfills import BackfillPlan, backfill_plans
from pipelines.plan.layouts import with_layouts_of
from pipelines.plan.replacement import ADDED, CHANGED
from pipelines.plan.sink import sink_plan
from pipelines.plan.sql_plan import result_query
from pipelines.plan.stage import Stage, stage_from_json, stage_of
from pipelines.sources.resolve import is_deployed_as
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from pipelines.sql import Pipeline

DESIRED, RESULT, DROPPED = "desired", "result", "dropped"
RUNNING, STOPPED = "running", "stopped"
# The fields of a pipeline's definition and of its desired state that a change of generation sets.
NEXT: Final = "next"
RESUMES = "resumes"
# The field of one that is stopped for the preview of an undo, which its schedule respects too. True if it was running.
AWAITS_UNDO = "awaits_undo"


class Definitions(Protocol):
    """A consistent, read-only view of the metastore's definitions: its pipelines, streams, tables and so on."""

    def get(self, kind: str, name: str) -> Any:
        """A definition's body, None if there is none."""

    def all(self, kind: str) -> dict[str, Any]:
        """Every definition of a kind, by name."""

    def names(self, kind: str) -> list[str]:
        """The names of all definitions of a kind."""


class ExternalResources(ResultTopics, LetterResources, Protocol):
    """Checks and creates what a statement needs outside the metastore, such as Kafka topics.

    Every method is idempotent. `replaces_queries` is True if CREATE OR REPLACE … AS may discard a query's state,
    because no query has run.
    """

    default_tasks: int
    replaces_queries: bool

    def claim(self, pipeline: str) -> None:
        """Record that the name of a new pipeline is this service's. Raises `InvalidInput` if it is another's."""

    def owner_record(self, pipeline: str) -> dict[str, str]:
        """The name and id of the topic that records this service as the pipeline's owner; empty if there is none."""

    def require_sources(self, topics: list[str]) -> None:
        """Raise `InvalidConfig` unless all of these input topics exist in Kafka."""

    def require_topic(
        self, topic: str, partitions: int | None, *, replicas: int | None = None, retention_ms: int | None = None
    ) -> None:
        """Ensure that a stream's or table's topic exists.

        It is created only if `partitions` is given. Raises `InvalidConfig`.
        """

    def prepare_sinks(self, sinks: Sequence[Stage]) -> Sequence[Stage]:
        """Create or check the tables of external sinks, and return the sinks to deploy. Raises `InvalidConfig`."""

    def register_schemas(self, query: Query) -> None:
        """Register the schemas of the query's results. Raises `InvalidConfig` if the registry rejects one."""

    def topic_id(self, topic: str) -> str:
        """The topic's id, empty if there is no such topic."""

    def stored_offsets(self, topic: str) -> int:
        """The most records that the topic can hold now; 0 if it is empty or missing."""

    def latest_time_ms(self, topic: str) -> int:
        """The present, or a later time that no timestamp in the topic reaches."""

    def has_state(self, pipeline: str, entry: StageEntry) -> bool:
        """Whether anything was ever written to the stores of a deployed stage."""

    def create_topics(self, pipeline: str, query: Query | Stage, generation: int = 0, /) -> StageEntry:
        """Create the stage's topics. Returns its entry for the definition: the plan and the topic ids."""

    def create_output(self, pipeline: str, stage: Stage) -> str:
        """Create the output topic of a deployed stage's new version, unless it exists. Returns its id."""

    def create_generation(self, pipeline: str, stage: Stage, old: StageEntry, number: int) -> StateTopicIds:
        """Create the state topics of a stage's generation `number`, and return their ids. `old` is its present entry."""

    def remove(self, topics: dict[str, str], groups: list[str]) -> list[str]:
        """Delete the groups, and the topics that still have the given ids. Returns the names of what was deleted."""


@dataclass(frozen=True)
class Accepted:
    """The changes that an accepted statement makes. If there are none, no command is written."""

    changes: tuple[Change, ...]
    names: tuple[str, ...] = ()


def check(statement: Statement, default_tasks: int) -> None:
    """Run the checks that need no definitions, before other writers are fenced. Raises `SqlError` or `InvalidInput`."""
    if statement.kind == SQL:
        # Only a command with SQL should wait for its parser to load.
        from pipelines.sql import parse_statement

        parse_statement(statement.text)
        return
    names.require_name(statement.pipeline, "pipeline")
    if statement.kind not in KINDS:
        raise InvalidInput("unknown kind of statement", kind=statement.kind, known=", ".join(KINDS))
    if statement.kind == DEPLOY:
        from pipelines.sql.planner.pipeline import parse_in_any_edition

        parsed = parse_in_any_edition(statement.text, pipeline=statement.pipeline, default_tasks=default_tasks)
        if statement.backfill is not None:
            statement.backfill.select(_parsed_backfills(parsed))


def validate(
    statement: Statement, snapshot: Definitions, resources: ExternalResources, *, shares_results: bool = False
) -> Accepted:
    """Return the statement's changes, or raise `SqlError`, `InvalidInput` or `InvalidConfig`.

    A deployment with `shares_results` may write topics that other pipelines write, as INSERT INTO does.
    """
    check(statement, resources.default_tasks)
    if statement.kind == DEPLOY:
        return _deploy(statement, snapshot, resources, shares_results=shares_results)
    body = deployed_body(snapshot, statement.pipeline)
    if statement.kind in (START, STOP):
        return _set_desired_state(statement, body, snapshot)
    if statement.checkpoint is not None:
        return _use_checkpoint(statement.pipeline, *statement.checkpoint, body, snapshot)
    if statement.java is not None:
        return _use_java(statement.pipeline, *statement.java, body)
    if statement.kind == SCHEDULE:
        return _schedule(statement, snapshot)
    return drop_changes(statement.pipeline, snapshot, resources)


def find_body(snapshot: Definitions, pipeline: str) -> PipelineBody | None:
    """The body of a pipeline's definition; None if it is not deployed."""
    body: PipelineBody | None = snapshot.get(PIPELINE, pipeline)
    return body


def deployed_body(snapshot: Definitions, pipeline: str) -> PipelineBody:
    """The body of a pipeline's definition. Raises `InvalidInput` if it is not deployed."""
    body = find_body(snapshot, pipeline)
    if body is None:
        raise unknown_pipeline(pipeline, snapshot.names(PIPELINE))
    return body


def state_check(pipeline: str, snapshot: Definitions, resources: ExternalResources) -> Callable[[StageEntry], bool]:
    """Tells whether a stage of the pipeline has state, or runs and so may get some before its code is switched."""
    is_running = (snapshot.get(DESIRED, pipeline) or {}).get("state") == RUNNING
    return lambda entry: is_running or resources.has_state(pipeline, entry)


def all_bodies(snapshot: Definitions) -> dict[str, PipelineBody]:
    """The bodies of all deployed pipelines, by name."""
    return snapshot.all(PIPELINE)


def unknown_pipeline(name: str, known: list[str]) -> InvalidInput:
    """The error for a pipeline that is not deployed. It lists the deployed ones."""
    deployed = ", ".join(known) or "none is deployed"
    return InvalidInput("pipeline is not deployed", pipeline=name, deployed=deployed, hint="run `rollforward deploy`")


def _deploy(
    statement: Statement, snapshot: Definitions, resources: ExternalResources, *, shares_results: bool
) -> Accepted:
    from pipelines.sql import parse_pipeline

    pipeline = statement.pipeline
    existing = find_body(snapshot, pipeline)
    editions = stored_editions(existing or (find_body(snapshot, statement.origin) if statement.origin else None))
    parsed = parse_pipeline(statement.text, pipeline=pipeline, default_tasks=resources.default_tasks, editions=editions)
    for plan in parsed.plans:
        names.require_name(plan.name, "query")
    if existing is not None and existing["sql"] and statement.replaces:
        return _replaced(statement, existing, snapshot, resources)
    if existing is not None:
        deployed = planned_stages(existing)
        if _same(plans_to_deploy(parsed, deployed), deployed):
            return Accepted(()) if statement.backfill is None else _schedule(statement, snapshot)
        hint = "use --replace to keep its state, or " if existing["sql"] else "it is a PySpark script; "
        raise InvalidInput(
            "pipeline is already deployed with different SQL",
            pipeline=pipeline,
            hint=f"{hint}deploy under another name",
        )
    for topic in parsed.results.values():
        require_writable(topic, snapshot)
    if not shares_results:
        _require_free_topics(pipeline, parsed.results.values(), snapshot)
    resources.require_sources([source.topic for source in parsed.sources])
    if parsed.sinks:
        _require_free_sinks(parsed, snapshot)
        parsed = replace(parsed, sinks=tuple(resources.prepare_sinks(parsed.sinks)))
    return _deployed(statement, parsed, snapshot, resources)


def _deployed(statement: Statement, parsed: Pipeline, snapshot: Definitions, resources: ExternalResources) -> Accepted:
    left = snapshot.get(DROPPED, parsed.name)
    if left is not None:
        # An earlier drop may have crashed after its commit. The new pipeline must not start with that state.
        resources.remove(left["topics"], left["groups"])
    origin = find_body(snapshot, statement.origin) if statement.origin else None
    originals = [] if origin is None else planned_stages(origin)
    plans = plans_to_deploy(parsed, originals, resources)
    if originals:
        plans = _as_copies(plans, originals)
    resources.claim(parsed.name)
    body: PipelineBody = {
        "sql": statement.text,
        "sources": _sources(parsed),
        "queries": [resources.create_topics(parsed.name, query) for query in plans],
        "deployed_at": time.time(),
    }
    if statement.origin:
        body["origin"] = statement.origin
    desired = with_schedule({"state": STOPPED}, statement.backfill)
    changes = [put(PIPELINE, parsed.name, body), put(DESIRED, parsed.name, desired)]
    changes += [put(RESULT, topic, {"pipeline": parsed.name}) for topic in parsed.results.values()]
    if left is not None:
        changes.append(drop(DROPPED, parsed.name))
    used = (*(source.topic for source in parsed.sources), *parsed.results.values())
    changes += kept_topics(used, snapshot)
    return Accepted(tuple(changes), tuple(parsed.results))


def _sources(parsed: Pipeline) -> list[SourceEntry]:
    return [{"name": source.name, "topic": source.topic} for source in parsed.sources]


def _as_copies(plans: Sequence[Query | Stage], originals: Sequence[Stage]) -> list[Query | Stage]:
    """Give a clone's stages the original's state layouts, because its state is copied byte for byte."""
    by_name = {stage.name: stage for stage in originals}
    return [with_layouts_of(by_name.get(stage.name, stage), stage) for stage in map(stage_of, plans)]


def _replaced(statement: Statement, old: PipelineBody, snapshot: Definitions, resources: ExternalResources) -> Accepted:
    pipeline = statement.pipeline
    parsed, changes = sql_changes(pipeline, old, statement.text, resources.default_tasks, resources)
    added = [stage.output for change in changes if change.change == ADDED for stage in change.stages]
    results = [output.topic for output in added if output.topic and not output.internal]
    for topic in results:
        require_writable(topic, snapshot)
    _require_free_topics(pipeline, results, snapshot)
    read = [source.topic for source in parsed.sources]
    resources.require_sources(read)
    desired = snapshot.get(DESIRED, pipeline) or {"state": STOPPED}
    schedule = statement.backfill or schedule_of(desired)
    if schedule is not None:
        schedule.select(_parsed_backfills(parsed))
    require_compatible(pipeline, changes)
    require_history(pipeline, old, changes, statement.allow_differences, state_check(pipeline, snapshot, resources))
    if parsed.sinks:
        _require_free_sinks(parsed, snapshot)
        resources.prepare_sinks(parsed.sinks)
    for query in filter(None, (result_query(change.stages[-1]) for change in changes if change.change == CHANGED)):
        resources.register_schemas(query)
    body = with_changes(pipeline, old, changes, partial(resources.create_topics, pipeline))
    found = (
        []
        if statement.backfill in (None, schedule_of(desired))
        else [put(DESIRED, pipeline, with_schedule(desired, schedule))]
    )
    if body != old:
        body = next_revision({**body, "sql": statement.text, "sources": _sources(parsed)})
        body = with_history(old=old, new=body, reverts_to=statement.reverts_to)
        found += [put(PIPELINE, pipeline, body), *kept_sql(pipeline, old["sql"], body, snapshot.names(CODE))]
        found += [put(RESULT, topic, {"pipeline": pipeline}) for topic in dict.fromkeys(results)]
        found += kept_topics([*read, *results], snapshot)
    return Accepted(tuple(found), tuple(change.query for change in changes))


def _same(parsed: Sequence[Query | Stage], deployed: Sequence[Stage]) -> bool:
    """Whether the query plans parsed from a pipeline's SQL equal its deployed plans, matched by name."""
    by_name = {stage.name: stage for stage in deployed}
    return len(parsed) == len(deployed) and all(
        plan.name in by_name and is_deployed_as(plan, by_name[plan.name]) for plan in parsed
    )


def _require_free_topics(pipeline: str, results: Iterable[str], snapshot: Definitions) -> None:
    """Reject a result topic that another pipeline writes.

    Their results would mix, and a clone would duplicate every row.
    """
    # Check the plans too, because INSERT INTO pipelines write topics without owning them.
    written = [
        (stage.output.topic, name) for name, body in all_bodies(snapshot).items() for stage in planned_stages(body)
    ]
    for topic in results:
        owner = snapshot.get(RESULT, topic)
        writers = [] if owner is None else [owner["pipeline"]]
        writers += (name for target, name in written if target == topic)
        other = next((name for name in writers if name != pipeline), None)
        if other is not None:
            raise InvalidInput(
                "result topic belongs to another pipeline",
                topic=topic,
                pipeline=other,
                hint="choose another topic with kafka_topic",
            )


def _require_free_sinks(parsed: Pipeline, snapshot: Definitions) -> None:
    wanted = {plan.target for plan in map(sink_plan, parsed.sinks) if plan is not None}
    for name, body in all_bodies(snapshot).items():
        for plan in map(sink_plan, planned_stages(body)):
            if plan is not None and plan.target in wanted and name != parsed.name:
                hint = "choose another table with SINK_TABLE"
                raise InvalidInput(
                    "another pipeline writes the sink's table", sink=plan.target, pipeline=name, hint=hint
                )


def planned_stages(body: PipelineBody) -> list[Stage]:
    """The stages in a deployed pipeline's stored definition."""
    return stages_of(body["queries"])


def result_queries(body: PipelineBody) -> list[Query]:
    """The plan of the final step of each SQL query of a deployed pipeline, which describes its result topic."""
    return [query for query in map(result_query, planned_stages(body)) if query is not None]


def planned_backfills(body: PipelineBody) -> list[BackfillPlan]:
    """How each query in a deployed pipeline's stored definition can be backfilled."""
    return list(backfill_plans(planned_stages(body), body.get("script")).values())


def _parsed_backfills(parsed: Pipeline) -> list[BackfillPlan]:
    return list(backfill_plans(map(stage_of, parsed.plans)).values())


def topic_owner(topic: str, snapshot: Definitions) -> str:
    """The owner of an internal topic (state, commands or dead letters): a deployed pipeline or "metastore".

    Otherwise empty.
    """
    if topic.startswith(names.METASTORE_PREFIX):
        return "metastore"
    # Internal topics start with `<pipeline>-`, and pipeline names contain no `-`.
    pipeline = topic.partition("-")[0]
    body = find_body(snapshot, pipeline)
    if body is None:
        return ""
    stages = stages_of(all_entries(body))
    internal = {stage.output.topic for stage in stages if stage.output.internal}
    internal |= {name for stored in _with_next(body) for name in state_topics(pipeline, stored)}
    return pipeline if topic in internal | names.own_topics(pipeline, ()) else ""


def _with_next(body: PipelineBody) -> list[StageEntry]:
    """The entries of all of a pipeline's stages, and those of a generation that is being loaded."""
    return [*all_entries(body), *pending_entries(body)]


def require_writable(topic: str, snapshot: Definitions) -> None:
    """Raise `InvalidInput` for an internal topic, which others may read but only its owner may write."""
    if owner := topic_owner(topic, snapshot):
        raise InvalidInput(
            "topic is reserved for state, commands or dead letters",
            topic=topic,
            owner=owner,
            hint="choose another topic",
        )


def deleted_topic(topic: str) -> str:
    """The name under which the metastore records that DROP … DELETE TOPIC has a topic waiting for deletion."""
    return f"topic {topic}"


def kept_topics(topics: Iterable[str], snapshot: Definitions) -> list[Change]:
    """The changes that cancel pending deletions of these topics, because they are in use again.

    A deletion stays pending if DROP … DELETE TOPIC, or the drop of a pipeline with dead letters, crashed after its commit.
    """
    used = set(topics)
    changes = [
        drop(DROPPED, name) for name in sorted(map(deleted_topic, used)) if snapshot.get(DROPPED, name) is not None
    ]
    for pipeline in sorted({topic.partition("-")[0] for topic in used}):
        letters = used & names.own_topics(pipeline, ())
        if letters and (left := snapshot.get(DROPPED, pipeline)) is not None and letters & left["topics"].keys():
            others = {name: topic_id for name, topic_id in left["topics"].items() if name not in letters}
            changes.append(put(DROPPED, pipeline, {**left, "topics": others}))
    return changes


def _set_desired_state(statement: Statement, body: PipelineBody, snapshot: Definitions) -> Accepted:
    now = snapshot.get(DESIRED, statement.pipeline) or {}
    uses, is_scheduled = uses_of(body.get("script"), now), bool(now.get("start_schedule"))
    if statement.kind == START:
        was_stopped = now.get("state") != RUNNING and RESUMES not in now and AWAITS_UNDO not in now
        state, uses = RUNNING, after_start(uses, statement.cause, was_stopped=was_stopped, is_scheduled=is_scheduled)
    else:
        state, uses = STOPPED, after_stop(uses, statement.cause, is_scheduled=is_scheduled)
    kept = {name: value for name, value in now.items() if name not in (RESUMES, AWAITS_UNDO)}
    if statement.cause is Cause.PREVIEW:
        is_running = now.get("state") == RUNNING
        if not is_running and (not is_scheduled or AWAITS_UNDO in now):
            return Accepted(())
        kept[AWAITS_UNDO] = is_running
    wanted = with_uses({**kept, "state": state}, uses)
    return Accepted(() if wanted == now else (put(DESIRED, statement.pipeline, wanted),))


def _use_checkpoint(
    pipeline: str, query: str, use: CheckpointUse, body: PipelineBody, snapshot: Definitions
) -> Accepted:
    now = snapshot.get(DESIRED, pipeline) or {"state": STOPPED}
    wanted = with_uses(now, after_report(uses_of(body.get("script"), now), query, use))
    return Accepted(() if wanted == now else (put(DESIRED, pipeline, wanted),))


def _use_java(pipeline: str, query: str, version: int, body: PipelineBody) -> Accepted:
    known = body.get("key_java", {})
    return Accepted(
        () if query in known else (put(PIPELINE, pipeline, {**body, "key_java": known | {query: version}}),)
    )


def _schedule(statement: Statement, snapshot: Definitions) -> Accepted:
    """Set or remove the backfill schedule of a deployed pipeline."""
    if statement.backfill is not None:
        statement.backfill.select(planned_backfills(deployed_body(snapshot, statement.pipeline)), statement.pipeline)
    now = snapshot.get(DESIRED, statement.pipeline) or {"state": STOPPED}
    wanted = with_schedule(now, statement.backfill)
    return Accepted(() if wanted == now else (put(DESIRED, statement.pipeline, wanted),))


def drop_changes(pipeline: str, snapshot: Definitions, resources: ExternalResources) -> Accepted:
    """The changes that drop the pipeline and record its topics, those of its dead letters too, and its groups for deletion.

    Raises `InvalidInput` if its desired state is running.
    """
    if (snapshot.get(DESIRED, pipeline) or {}).get("state") == RUNNING:
        raise InvalidInput(
            "pipeline has not been stopped",
            pipeline=pipeline,
            hint=f"run `rollforward stop {pipeline}` before dropping it",
        )
    body = deployed_body(snapshot, pipeline)
    left: dict[str, Any] = {"topics": resources.owner_record(pipeline), "groups": []}
    changes = [drop(PIPELINE, pipeline)]
    # Several queries of a pipeline may write one topic.
    results: set[str] = set()
    changes += [] if snapshot.get(DESIRED, pipeline) is None else [drop(DESIRED, pipeline)]
    changes += [drop(CODE, name) for name in snapshot.names(CODE) if is_code_of(pipeline, name)]
    for stored in _with_next(body):
        left["topics"] |= state_topics(pipeline, stored)
    for stored in all_entries(body):
        stage = stage_from_json(stored["plan"])
        left["groups"].append(names.group(pipeline, stage.name))
        if "internal_topic_id" in stored:
            left["topics"][stage.output.topic] = stored["internal_topic_id"]
        results.add(stage.output.topic)
    for letters in letter_topics(pipeline, all_bodies(snapshot), resources):
        if not letters.why_kept:
            left["topics"][letters.name] = letters.topic_id
    # A topic that this pipeline writes only with INSERT INTO keeps its owner.
    owned = [topic for topic in sorted(results) if (snapshot.get(RESULT, topic) or {}).get("pipeline") == pipeline]
    changes += [drop(RESULT, topic) for topic in owned]
    return Accepted((*changes, put(DROPPED, pipeline, left)))
