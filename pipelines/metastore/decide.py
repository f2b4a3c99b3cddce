"""Validates a SQL statement against the current definitions, and then against Kafka, and computes its changes.

Each persistent query becomes its own pipeline, named by its id: `csas_x`, `ctas_x`, `insertquery_n` or the given
QUERY_ID. The pipeline's generated SQL script defines everything that the query reads and writes, so it is deployed, run
and checked for drift like a pipeline from a file.
"""

from dataclasses import replace
from itertools import zip_longest
from typing import Any, cast

from pipelines.metastore import script
from pipelines.metastore.command import PIPELINE, Change, drop, put
from pipelines.metastore.file_relations import FullCatalogue
from pipelines.metastore.generations import cancelled, decide_generation
from pipelines.metastore.jobs import decide_job
from pipelines.metastore.pipeline_body import PipelineBody, empty_body, revision_of
from pipelines.metastore.relations import RELATION, TYPE, SnapshotCatalogue, put_relation
from pipelines.metastore.replacement import stored_editions
from pipelines.metastore.revisions import GitCommit, with_git
from pipelines.metastore.rewinds import REWIND, decide_rewind, require_allowed
from pipelines.metastore.schedules import schedule_of, with_schedule
from pipelines.metastore.statement import DEPLOY_JOB, DROP, SQL, START, Job, Statement, deploy_script
from pipelines.metastore.validate import (
    DESIRED,
    DROPPED,
    NEXT,
    RESULT,
    RESUMES,
    RUNNING,
    STOPPED,
    Accepted,
    Definitions,
    ExternalResources,
    deleted_topic,
    deployed_body,
    drop_changes,
    find_body,
    kept_topics,
    validate,
)
from pipelines.plan import Source
from pipelines.plan.backfills import backfill_plans
from pipelines.sql import parse_statement
from pipelines.sql.codes import Code
from pipelines.sql.error import Refusal, invalid_input, locate, nearest, reject
from pipelines.sql.names import column_name, plan_word
from pipelines.sql.parser import tree as t
from pipelines.sql.parser.printer import print_tree
from pipelines.sql.planner.catalog import Relation, require, require_writable
from pipelines.sql.planner.create_source import define
from pipelines.sql.planner.named_types import OWN, with_types
from pipelines.sql.planner.properties import (
    SOURCE_PROPERTIES,
    check_properties,
    read_partitions,
    read_replicas,
    read_retention,
)
from pipelines.sql.planner.query import plan_create, plan_insert
from pipelines.sql.type_names import named_type


def decide(statement: Statement, snapshot: Definitions, resources: ExternalResources) -> Accepted:
    """Validate a statement of any kind and return its changes. Raises `SqlError`, `InvalidInput` or `InvalidConfig`."""
    require_allowed(statement, snapshot)
    accepted = decide_by_kind(statement, snapshot, resources)
    require_allowed(statement, snapshot, accepted)
    if not statement.may_drop:
        _require_no_deleted_records(accepted, resources)
        _require_no_drop(accepted)
    if statement.git is None:
        return accepted
    return replace(accepted, changes=tuple(_with_git(each, statement.git, snapshot) for each in accepted.changes))


def _with_git(change: Change, git: GitCommit, snapshot: Definitions) -> Change:
    """The change, with the commit of the revision that it creates, if any."""
    if (change.op, change.kind) != ("put", PIPELINE):
        return change
    body, is_first = cast("PipelineBody", change.body), snapshot.get(PIPELINE, change.name) is None
    is_new = is_first or revision_of(deployed_body(snapshot, change.name)) != revision_of(body)
    return put(PIPELINE, change.name, with_git(body, git)) if is_new else change


def _require_no_deleted_records(accepted: Accepted, resources: ExternalResources) -> None:
    dropped = [each.name for each in accepted.changes if (each.op, each.kind) == ("drop", PIPELINE)]
    for change in accepted.changes:
        for topic in change.body["topics"] if change.kind == DROPPED and change.body else ():
            if change.name == deleted_topic(topic) and (records := resources.stored_offsets(topic)):
                also = "".join(f", and pipeline {name} with its state and its dead letters" for name in dropped)
                raise invalid_input(
                    Code.STATEMENT_NOT_ALLOWED,
                    f"the statement would delete a topic that has records{also}",
                    topic=topic,
                    records=f"up to {records:,}",
                    hint='to keep the topic, remove DELETE TOPIC; to accept the loss, send "yes": true',
                )


def _require_no_drop(accepted: Accepted) -> None:
    for change in accepted.changes:
        if (change.op, change.kind) == ("drop", PIPELINE):
            topics = [
                topic
                for each in accepted.changes
                if each.kind == DROPPED and each.body
                for topic in each.body["topics"]
            ]
            raise invalid_input(
                Code.STATEMENT_NOT_ALLOWED,
                "the statement would delete a pipeline with its state and its dead letters",
                pipeline=change.name,
                topics=", ".join(sorted(topics)),
                hint=f'`rollforward drop {change.name} --dry-run` shows what would be lost; to accept that, send "yes": true',
            )


def decide_by_kind(statement: Statement, snapshot: Definitions, resources: ExternalResources) -> Accepted:
    """Like `decide`, but as if no rewind were unfinished."""
    if statement.rewind is not None:
        return decide_rewind(statement.pipeline, statement.rewind, snapshot)
    if statement.job is not None:
        return _job(statement, statement.job, snapshot, resources)
    if statement.attributes is not None:
        return _described(statement.pipeline, statement.attributes, snapshot)
    if statement.generation is not None:
        return decide_generation(statement.pipeline, statement.generation, snapshot, resources)
    if statement.kind == START:
        accepted = validate(statement, snapshot, resources)
        return replace(accepted, changes=(*accepted.changes, *cancelled(statement.pipeline, snapshot, resources)))
    if statement.kind != SQL:
        accepted = validate(statement, snapshot, resources)
        left = _detach_relations(statement.pipeline, SnapshotCatalogue(snapshot)) if statement.kind == DROP else ()
        return replace(accepted, changes=(*accepted.changes, *left))
    parsed = parse_statement(statement.text)
    try:
        return _Decision(snapshot, resources).of(parsed.statement)
    except Refusal as refusal:
        error = locate(parsed.text, refusal.moved(refusal.at - parsed.start))
    raise error


def _job(statement: Statement, job: Job, snapshot: Definitions, resources: ExternalResources) -> Accepted:
    """Validate a statement about a PySpark script, together with the backfill schedule that the script is to have."""
    pipeline = statement.pipeline
    desired = snapshot.get(DESIRED, pipeline) or {"state": STOPPED}
    schedule = statement.backfill or (schedule_of(desired) if statement.kind == DEPLOY_JOB else None)
    if schedule is not None:
        # The deployed script may have started more queries than a deploy sees.
        deployed = None if statement.replaces else (find_body(snapshot, pipeline) or empty_body()).get("script")
        schedule.select((backfill_plans((), deployed) | backfill_plans((), job.script)).values(), pipeline)
    accepted = decide_job(statement, job, snapshot, resources)
    if schedule is None or (wanted := with_schedule(desired, schedule)) == desired:
        return accepted
    others = (change for change in accepted.changes if change.kind != DESIRED)
    return replace(accepted, changes=(*others, put(DESIRED, pipeline, wanted)))


def _described(pipeline: str, attributes: dict[str, Any], snapshot: Definitions) -> Accepted:
    """Store the pipeline's owners and start schedule with its desired state.

    Only the first such statement may also change that state. Later, only starts and stops do.
    """
    body = deployed_body(snapshot, pipeline)
    now = snapshot.get(DESIRED, pipeline) or {}
    wanted = {**now, **attributes, **({"state": now["state"]} if "owners" in now else {})}
    if wanted.get("state") != now.get("state") and (NEXT in body or REWIND in now):
        # A driver would fence the rescale or rewind that is under way, so that starts the pipeline at its end instead.
        wanted |= {"state": STOPPED, RESUMES: True}
    elif wanted.get("state") != STOPPED:
        wanted.pop(RESUMES, None)
    return Accepted(() if wanted == now else (put(DESIRED, pipeline, wanted),))


class _Decision:
    """Validates one SQL statement against one snapshot of the definitions."""

    def __init__(self, snapshot: Definitions, resources: ExternalResources) -> None:
        self.snapshot = snapshot
        self.resources = resources
        self.catalogue = SnapshotCatalogue(snapshot)
        self.whole = FullCatalogue(snapshot)

    def of(self, statement: t.Statement) -> Accepted:
        statement = with_types(statement, self.catalogue.types())
        match statement:
            case t.CreateType():
                return self._create_type(statement)
            case t.DropType():
                return self._drop_type(statement)
            case t.CreateSource():
                return self._create_source(statement)
            case t.AlterSource():
                return self._alter(statement)
            case t.CreateAs():
                return self._create_as(statement)
            case t.InsertSelect():
                return self._insert_select(self.whole.qualified(statement))
            case t.Drop():
                return self._drop(statement)
            case t.Control(action="TERMINATE", query=query) if query is not None:
                return self._terminate(query)
        raise reject(
            Code.STATEMENT_NOT_ALLOWED,
            statement.at,
            "the metastore accepts only statements that create, alter or drop something",
            "run it in `rollforward sql`",
        )

    def _create_type(self, statement: t.CreateType) -> Accepted:
        name, existing = statement.name, self.catalogue.types().get(statement.name.text)
        if existing is not None and statement.if_not_exists:
            return Accepted((), (name.text,))
        if existing is not None or name.text in OWN:
            raise reject(
                Code.ALREADY_EXISTS,
                name.at,
                f"type {name.text} exists already",
                "choose another name" if existing is None else f"it is {existing}; run DROP TYPE first",
            )
        named_type(statement.type)
        return Accepted((put(TYPE, name.text, {"type": print_tree(statement.type)}),), (name.text,))

    def _drop_type(self, statement: t.DropType) -> Accepted:
        name, known = statement.name, self.catalogue.types()
        if name.text not in known:
            if statement.if_exists:
                return Accepted(())
            raise reject(
                Code.UNKNOWN_TYPE,
                name.at,
                f"unknown type {name.text}",
                nearest(name.text, known) or "SHOW TYPES lists the named types",
            )
        return Accepted((drop(TYPE, name.text),), (name.text,))

    def _skips_existing(self, statement: t.CreateSource | t.CreateAs) -> bool:
        """Whether IF NOT EXISTS makes the statement a no-op. Rejects it if the name exists and cannot be replaced."""
        existing = self.catalogue.find(statement.name.text)
        if existing is None:
            return False
        if statement.if_not_exists:
            return True
        kind = existing.kind.lower()
        what = f"{kind} {existing.name}"
        if not statement.or_replace:
            raise reject(
                Code.ALREADY_EXISTS,
                statement.name.at,
                f"{what} exists already",
                "use CREATE OR REPLACE or IF NOT EXISTS",
            )
        if isinstance(statement, t.CreateAs) and existing.query:
            return False
        if isinstance(statement, t.CreateSource) and not existing.query:
            # Queries that read it keep the columns that they were planned with.
            return False
        if existing.query or self.catalogue.users(existing):
            raise reject(
                Code.SOURCE_IN_USE,
                statement.name.at,
                f"{what} is used by queries and cannot be replaced",
                "drop it and create it again",
            )
        return False

    def _create_source(self, statement: t.CreateSource) -> Accepted:
        relation = define(statement)
        replaced = self.catalogue.find(relation.name)
        if self._skips_existing(statement):
            return Accepted((), (relation.name,))
        if replaced is not None and self.catalogue.users(replaced):
            _require_upgrade(replaced, relation, statement)
        given = check_properties(statement.properties, SOURCE_PROPERTIES)
        self.resources.require_topic(
            relation.source.topic,
            read_partitions(given),
            replicas=read_replicas(given),
            retention_ms=read_retention(given),
        )
        kept = kept_topics([relation.source.topic], self.snapshot)
        return Accepted((*kept, put_relation(relation)), (relation.name,))

    def _alter(self, statement: t.AlterSource) -> Accepted:
        """Add columns by rerunning the CREATE statement with them.

        Existing queries keep the columns they were planned with.
        """
        relation = require(self.catalogue, statement.name, statement.kind.lower())
        if relation.kind != statement.kind:
            raise reject(
                Code.WRONG_SOURCE_KIND,
                statement.name.at,
                f"{relation.name} is a {relation.kind.lower()}",
                f"write ALTER {relation.kind}",
            )
        made = parse_statement(relation.sql).statement
        if not isinstance(made, t.CreateSource):
            raise reject(
                Code.READ_ONLY_SOURCE,
                statement.at,
                f"the columns of {relation.name} come from its query and cannot be altered",
                "drop it and create it again with the new columns",
            )
        known = {column.name for column in relation.source.columns}
        for column in statement.columns:
            if column.name.text in known:
                raise reject(
                    Code.DUPLICATE_COLUMN,
                    column.at,
                    f"{relation.name} already has a column {column.name.text}",
                    "choose another name",
                )
            known.add(column_name(column.name))
        columns = (*(made.columns or ()), *statement.columns)
        return self._create_source(replace(made, columns=columns, or_replace=True, if_not_exists=False))

    def _create_as(self, statement: t.CreateAs) -> Accepted:
        if self._skips_existing(statement):
            return Accepted((), (statement.name.text,))
        topic, tasks = statement.name.text, self.resources.default_tasks
        replaced = self.catalogue.find(statement.name.text)
        statement = self.whole.qualified(statement)
        pipeline = query_pipeline(statement)
        editions = stored_editions(None if self.resources.replaces_queries else find_body(self.snapshot, pipeline))
        planned = plan_create(statement, self.whole, topic=topic, tasks=tasks, editions=editions)
        if replaced is not None:
            _require_upgrade(replaced, planned.relation, statement)
        others = (r for r in self.catalogue.all() if replaced is None or r.name != replaced.name)
        if any(r.source.topic == planned.query.output_topic for r in others):
            raise reject(
                Code.TOPIC_CONFLICT,
                statement.name.at,
                f"topic '{planned.query.output_topic}' belongs to another stream or table",
                "choose another topic with KAFKA_TOPIC",
            )
        plain = replace(script.with_topic(statement, topic), or_replace=False, if_not_exists=False)
        changes = self._deployed(plain, self._sources(statement.query), pipeline, replaced=replaced is not None)
        relation = replace(planned.relation, query=pipeline.upper())
        return Accepted((*changes, put_relation(relation)), (relation.name, pipeline.upper()))

    def _insert_select(self, statement: t.InsertSelect) -> Accepted:
        taken = self.snapshot.names(PIPELINE)
        number = next(n for n in range(len(taken) + 1) if f"insertquery_{n}" not in taken)
        planned = plan_insert(statement, self.whole, name=f"insertquery_{number}")
        pipeline = planned.query.name
        if pipeline in taken:
            raise invalid_input(
                Code.ALREADY_EXISTS,
                "a query with this id exists already",
                query=pipeline.upper(),
                hint="choose another QUERY_ID",
            )
        sources, target = self._sources(statement.query), planned.relation
        named = script.with_query_id(statement, pipeline)
        changes = self._deployed(named, [*sources, *([] if target in sources else [target])], pipeline)
        # The topic's first writer remains its owner.
        kept = tuple(change for change in changes if change.kind != RESULT)
        return Accepted(kept, (target.name, pipeline.upper()))

    def _sources(self, select: t.Select) -> list[Relation]:
        return list({name.text: require(self.whole, name) for name in select.sources}.values())

    def _deployed(
        self, statement: script.Filling, relations: list[Relation], pipeline: str, *, replaced: bool = False
    ) -> tuple[Change, ...]:
        """Return the metastore changes that deploy a persistent query as a pipeline, and mark it as running.

        A query that is replaced in place stays running or stopped, as it was.
        """
        text = script.script_of(statement, relations)
        keeps_state = replaced and not self.resources.replaces_queries
        known: Definitions = (
            _WithoutPipeline(self.snapshot, pipeline) if replaced and not keeps_state else self.snapshot
        )
        shares = replaced or isinstance(statement, t.InsertSelect)
        changes = validate(
            deploy_script(text, pipeline, replaces=keeps_state), known, self.resources, shares_results=shares
        ).changes
        wanted = put(DESIRED, pipeline, {"state": RUNNING})
        return tuple(wanted if change.kind == DESIRED else change for change in changes)

    def _drop(self, statement: t.Drop) -> Accepted:
        relation = droppable(statement, self.catalogue)
        if relation is None:
            return Accepted(())
        changes: tuple[Change, ...] = ()
        if relation.query:
            changes = drop_changes(relation.query.lower(), self.snapshot, self.resources).changes
        topic = relation.source.topic
        if statement.delete_topic and (topic_id := self.resources.topic_id(topic)):
            # Record the pending deletion, so that it can be finished after a crash.
            changes += (put(DROPPED, deleted_topic(topic), {"topics": {topic: topic_id}, "groups": []}),)
        return Accepted((*changes, drop(RELATION, relation.name)), (relation.name,))

    def _terminate(self, query: str) -> Accepted:
        pipeline = query.lower()
        deployed_body(self.snapshot, pipeline)
        changes = drop_changes(pipeline, self.snapshot, self.resources).changes
        return Accepted((*changes, *_detach_relations(pipeline, self.catalogue)), (query,))


class _WithoutPipeline:
    """A view of the definitions in which `get` does not find the pipeline that is being replaced."""

    def __init__(self, snapshot: Definitions, pipeline: str) -> None:
        self._snapshot = snapshot
        self._pipeline = pipeline

    def get(self, kind: str, name: str) -> Any:
        """Look up a metastore definition, but return None for the pipeline that is being replaced."""
        return None if kind == PIPELINE and name == self._pipeline else self._snapshot.get(kind, name)

    def all(self, kind: str) -> dict[str, Any]:
        """Every definition of a kind, by name."""
        return self._snapshot.all(kind)

    def names(self, kind: str) -> list[str]:
        """The names of all definitions of a kind."""
        return self._snapshot.names(kind)


def _detach_relations(pipeline: str, catalogue: SnapshotCatalogue) -> tuple[Change, ...]:
    """The changes that detach a dropped pipeline from the streams and tables it wrote. Those remain defined."""
    return tuple(put_relation(replace(r, query="")) for r in catalogue.all() if r.query == pipeline.upper())


def droppable(statement: t.Drop, catalogue: SnapshotCatalogue) -> Relation | None:
    """The relation to drop, or None if IF EXISTS applies and there is none. Rejects a relation that is in use."""
    if statement.if_exists and catalogue.find(statement.name.text) is None:
        return None
    relation = require(catalogue, statement.name, statement.kind.lower())
    if relation.kind != statement.kind:
        raise reject(
            Code.WRONG_SOURCE_KIND,
            statement.name.at,
            f"{relation.name} is a {relation.kind.lower()}",
            f"write DROP {relation.kind}",
        )
    if users := ", ".join(catalogue.users(relation)):
        raise invalid_input(
            Code.SOURCE_IN_USE,
            f"{relation.name} cannot be dropped while queries use it",
            name=relation.name,
            queries=users,
            hint="TERMINATE them first",
        )
    if statement.delete_topic:
        require_writable(relation, statement.name.at)
    if statement.delete_topic and (users := ", ".join(catalogue.topic_users(relation))):
        topic = relation.source.topic
        raise invalid_input(
            Code.SOURCE_IN_USE,
            "the topic cannot be deleted while other streams, tables or pipelines use it",
            topic=topic,
            users=users,
            hint="remove DELETE TOPIC, or drop them first",
        )
    return relation


def _require_upgrade(old: Relation, new: Relation, statement: t.CreateSource | t.CreateAs) -> None:
    """Check the replacement of a stream or table that is in use: it may append columns, but not change existing ones or
    the key.
    """
    if old.kind != new.kind:
        raise reject(
            Code.INCOMPATIBLE_REPLACEMENT,
            statement.name.at,
            f"{old.kind.lower()} {old.name} cannot be replaced by a {new.kind.lower()}",
            "drop it first",
        )
    before, after = ([(c.name, c.type) for c in r.source.columns if not c.key] for r in (old, new))
    keys = [[(c.name, c.type) for c in r.source.columns if c.key] for r in (old, new)]
    changed = [name for (name, type_), now in zip_longest(before, after[: len(before)]) if (name, type_) != now]
    if _encoding(old.source) != _encoding(new.source):
        raise reject(
            Code.INCOMPATIBLE_REPLACEMENT,
            statement.name.at,
            f"the topic, format and window of {new.name} cannot change while queries use it",
            "terminate the queries first",
        )
    if changed or keys[0] != keys[1]:
        listed = ", ".join(changed or [name for name, _ in keys[0] or keys[1]])
        raise reject(
            Code.INCOMPATIBLE_REPLACEMENT,
            statement.name.at,
            f"the replacement of {new.name} removes, moves or redefines columns: {listed}",
            "keep the key and the existing columns, and add new columns at the end",
        )


def _encoding(source: Source) -> Source:
    """The source's topic and serialization settings, which must not change while queries use it.

    The timestamp column is left out, because it affects only the queries that read it.
    """
    return replace(source, columns=(), timestamp=None, timestamp_format=None, partitioner="")


def query_pipeline(statement: t.CreateAs) -> str:
    """The name of the pipeline that CREATE … AS creates."""
    return f"{'csas' if statement.kind == t.STREAM else 'ctas'}_{plan_word(statement.name.text)}"
