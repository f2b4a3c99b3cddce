"""Decides whether each streaming query of a PySpark script runs on Rollforward's engine or on Spark's own.

The deploy command and every driver that later runs the script must reach the same decision.
"""

import hashlib
import threading
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any, Protocol

from pyspark.errors import IllegalArgumentException
from pyspark.sql import DataFrame, SparkSession

from pipelines.checkpoint.files import CheckpointFiles
from pipelines.checkpoint.position import read_checkpoint
from pipelines.config.settings import Settings
from pipelines.delivery.guarantees import describe_sink, guarantee_of, sink_ref
from pipelines.delivery.stage import DELIVERY, delivery_stage
from pipelines.plan.migration import stage_slots
from pipelines.plan.refs import CheckpointRef, QueryRefs
from pipelines.plan.stage import ADDED_STORES, APPENDED, FIRST_TRIGGER, Stage
from pipelines.scripts.compiler.catalyst import compile_query, kafka_sources, reads_socket
from pipelines.scripts.compiler.checkpoint_location import own_checkpoint as own_checkpoint
from pipelines.scripts.compiler.deployed_differences import replacement_differences, running_differences
from pipelines.scripts.compiler.fresh_start import (
    fresh_folder,
    fresh_notices,
    require_empty_file_sink,
    require_not_discarded,
    started_fresh,
)
from pipelines.scripts.compiler.kafka_options import SERVERS, ignored_notices, java_sink_options, java_source_options
from pipelines.scripts.compiler.lake import began_with_kafka_sink, engine_steps, keeps_checkpoint, stays_on_engine
from pipelines.scripts.compiler.latest import LatestOffsets
from pipelines.scripts.compiler.lineage import location_of, with_lineage
from pipelines.scripts.compiler.offsets import continuation, require_start_from, with_starts
from pipelines.scripts.compiler.query import NO_STATE, STATELESS, CompiledQuery, QueryRequest, RunsOnSpark
from pipelines.scripts.compiler.query_names import QueryNames
from pipelines.scripts.compiler.start_report import StartReport
from pipelines.scripts.compiler.stateless import describe_steps
from pipelines.scripts.compiler.task_counts import definition_of
from pipelines.scripts.compiler.task_slots import TaskSlots
from pipelines.scripts.compiler.topic_changes import require_no_loss, require_same_topics
from pipelines.scripts.deployment.definition import (
    CHECKPOINT,
    EXACTLY_ONCE,
    ROLLFORWARD,
    SPARK,
    STATE,
    QueryRecord,
    Script,
)
from pipelines.scripts.deployment.differences import difference_warning
from pipelines.scripts.deployment.missing_packages import package_hint
from pipelines.scripts.deployment.notices import Notice
from pipelines.scripts.deployment.variables import Secrets
from pipelines.sources.trigger_limits import LIMITS, SourceLimit
from pipelines.spark.java import duration_ms, trigger_interval_s
from pipelines.spark.streams import has_format
from pipelines.tables.catalog import existing_table_folder, table_format
from pipelines.tables.checkpoints import last_written
from pipelines.tables.open import open_sink
from pipelines.tables.writer import Writer
from statestore.errors import InvalidConfig, InvalidInput
from statestore.kafka.admin import Admin

# Spark has no data source for these.
_BUILT_IN_SINKS = ("foreach", "foreachbatch", "memory")


@dataclass(frozen=True)
class PlannedQuery:
    """The plan for one streaming query of a PySpark script: whether Rollforward's engine runs it, and in which stages.

    `compiled` is None if Spark's own engine runs it. If it `is_new`, `stages` are yet to be saved in the metastore;
    otherwise they come from there.
    """

    record: QueryRecord
    writer: Writer
    compiled: CompiledQuery | None
    stages: tuple[Stage, ...]
    is_new: bool
    notices: tuple[str, ...] = ()


class StartedQueries(Protocol):
    """The `StreamingQuery` objects of the queries that the script has started. Each has its `record`."""

    def all(self) -> Mapping[str, Any]: ...

    def active(self) -> Sequence[Any]: ...


class Planner:
    """Plans each streaming query that a PySpark script starts in one run.

    `stored` has the deployed stages of the queries that have state or offsets. With `replaces`, those queries are
    planned anew as well, and the metastore decides whether the new plans fit their state. `imports` says that the caller
    imports a new query's state from Spark, which only a deploy can. With `expects_checkpoints`, the script's
    `start_from` was chosen for the queries that are new, so their locations must not be empty if it needs them.
    The deployed queries that are named in `fresh` are planned like new ones.
    """

    def __init__(
        self,
        pipeline: str,
        script: Script,
        stored: Mapping[str, Sequence[Stage]],
        settings: Settings,
        secrets: Secrets,
        *,
        replaces: bool = False,
        imports: bool = False,
        expects_checkpoints: bool = False,
        fresh: Collection[str] = (),
        is_revert: bool = False,
    ) -> None:
        self._fresh, self._is_revert = fresh, is_revert
        self._needs_checkpoints = expects_checkpoints and script.start_from in (CHECKPOINT, STATE)
        self._replaces, self._imports = replaces, imports
        self._pipeline, self._script, self._settings, self._secrets = pipeline, script, settings, secrets
        self._records = {record.name: record for record in script.queries}
        self._stages = {name: tuple(stages) for name, stages in stored.items()}
        self._admin = Admin(settings.kafka_config())
        self.latest = LatestOffsets(self._admin, self._settings.is_service_kafka)
        self._slots = TaskSlots(settings.spark_master, self.latest.partitions)
        self.names = QueryNames(self._records, script.first_checkpoints)
        self.lock = threading.RLock()

    def remember(self, record: QueryRecord, stages: Sequence[Stage]) -> None:
        """Remember a query and its stages once the metastore has them, so that later planning treats it as deployed."""
        self._records[record.name], self._stages[record.name] = record, tuple(stages)

    def plan(self, frame: DataFrame, writer: Writer, queries: StartedQueries) -> PlannedQuery:
        """Plan a query that the script starts. Hold `lock` until the query has begun.

        Raises what Spark's `start` would, and `InvalidInput` or `InvalidConfig`.
        """
        planned = self._plan(frame, writer, queries)
        notices = self._slots.reserve(
            planned.record.name, frame, writer, (each.record.name for each in queries.active())
        )
        return replace(planned, notices=(*planned.notices, *notices))

    def _plan(self, frame: DataFrame, writer: Writer, queries: StartedQueries) -> PlannedQuery:
        self._secrets.learn(writer.options)
        session = frame.sparkSession
        name, is_restart = self._name(session, writer, queries)
        _require_sink(session, writer)
        writer = _with_table_path(session, writer)
        known, stored = self._records.get(name), () if name in self._fresh else self._stages.get(name, ())
        request = QueryRequest(
            self._pipeline,
            name,
            frame,
            writer,
            self._script.code,
            self._script.tasks,
            (lambda _topic: stored[0].tasks) if stored else self._partitions,
            self._settings.is_service_kafka,
            self._script.deterministic,
            stored,
            uses_arrow=self._settings.script_arrow,
            keeps_late_rows=self._settings.script_on_late == "dead-letter",
            topic_id=self._topic_id,
        )
        if name in self._fresh:
            return self._plan_fresh(request, known)
        if known is None and not stored:
            location = location_hash(session, writer)
            users = (record for record in self._records.values() if record.checkpoint == location)
            require_not_discarded(session, name, own_checkpoint(session, writer), users)
        if known is not None and not self._replaces:
            self._require_guarantee(name, known.guarantee, known.guarantee_reason)
        # A query stays on Spark, where its checkpoint is, even if a later release could run it.
        if known is not None and known.engine == SPARK:
            request = _past_old_checkpoint(request, known)
            record = self._record(request, _still_on_spark(known, request), ()) if self._replaces else known
            return PlannedQuery(record, request.writer, None, (), False)
        compiled = _compile(request)
        if compiled == STATELESS and stays_on_engine(request):
            # It keeps its delivery stage, even if its sink is Kafka again.
            compiled = compile_query(replace(request, uses_spark_sink=True), stateless_too=True)
        if known is not None and not self._replaces:
            compiled = _require_same(name, compiled, stored)
            record = replace(known, differences=self._differences(request, compiled))
            notices = _notices(request, compiled, record, is_new=False)
            return PlannedQuery(record, writer, compiled, stored, False, notices)
        if isinstance(compiled, RunsOnSpark):
            start = () if known or stored else self._start_report(request, is_restart=is_restart).on_spark()
            return PlannedQuery(self._record(request, compiled, ()), writer, None, (), True, start)
        if stored:
            self._check_topics(request, compiled, known)
        stages, start = self._new_stages(request, compiled, is_restart=is_restart)
        start = () if known or stored else start
        record = replace(self._record(request, compiled, stages), differences=self._differences(request, compiled))
        notices = (*start, *_notices(request, compiled, record, is_new=known is None))
        return PlannedQuery(record, writer, compiled, stages, True, notices)

    def _check_topics(self, request: QueryRequest, compiled: CompiledQuery, known: QueryRecord | None) -> None:
        """Raise unless the deployed query may continue with the topics of this version."""
        writer = request.writer
        location = checkpoint_hash(writer)
        has_name = writer.query_name and self.names.is_distinct(writer.query_name)
        is_recognised = has_name or (location and known is not None and known.checkpoint == location)
        if not (is_recognised or self._is_revert):
            had_other_sink = known is not None and known.declared.sink.format.lower() != "kafka"
            to_kafka = writer.format.lower() == "kafka" and request.is_service_kafka(writer.options.get(SERVERS, ""))
            require_same_topics(request.deployed, compiled, gains_kafka_sink=had_other_sink and to_kafka)
        require_no_loss(request.deployed[0], compiled, self._admin, is_revert=self._is_revert)

    def _plan_fresh(self, request: QueryRequest, known: QueryRecord | None) -> PlannedQuery:
        session, compiled = request.frame.sparkSession, _compile(request)
        stages = () if isinstance(compiled, RunsOnSpark) else self._new_stages(request, compiled, is_restart=True)[0]
        record = self._record(request, compiled, stages)
        record = started_fresh(session, record, known, own_checkpoint(session, request.writer))
        if isinstance(compiled, RunsOnSpark):
            require_empty_file_sink(session, request.writer, request.name)
            request = _past_old_checkpoint(request, record)
            refs = self._refs(request, ())
            record = replace(record, state=refs.texts(record.state)[1], refs=refs.to_json())
            return PlannedQuery(
                record, request.writer, None, (), True, fresh_notices(request.frame, request.writer, record)
            )
        notices = (
            *fresh_notices(request.frame, request.writer, record),
            *_notices(request, compiled, record, is_new=True),
        )
        return PlannedQuery(replace(record, differences=()), request.writer, compiled, stages, True, notices)

    def _differences(self, request: QueryRequest, compiled: CompiledQuery) -> tuple[str, ...] | None:
        """How a query on the engine differs from Spark. A new one does not, or Spark would run it."""
        if not request.deployed:
            return ()
        known = self._records.get(request.name)
        find = replacement_differences if self._replaces else running_differences
        return find(request, compiled, None if known is None else known.differences)

    def _name(self, session: SparkSession, writer: Writer, queries: StartedQueries) -> tuple[str, bool]:
        """The query's name, and whether the script has run such a query before, perhaps with another checkpoint."""
        alike = [query for query in queries.all().values() if query.name == writer.query_name]
        ended = [query.record for query in alike if not query.isActive]
        if writer.query_name and len(ended) < len(alike):
            raise IllegalArgumentException(f"A query with the name {writer.query_name} is already active.")
        sink = self._secrets.masked(describe_sink(writer))
        name = self.names.of(writer.query_name, location_hash(session, writer), sink, ended)
        if any(query.record.name == name for query in queries.active()):
            raise IllegalArgumentException(f"A query with the name or checkpoint of {name} is already active.")
        return name, bool(ended) or self.names.is_later_location(name)

    def _start_report(self, request: QueryRequest, *, is_restart: bool) -> StartReport:
        location = own_checkpoint(request.frame.sparkSession, request.writer)
        return StartReport(request, location, self._needs_checkpoints and not is_restart, self._secrets)

    def _new_stages(
        self, request: QueryRequest, compiled: CompiledQuery, *, is_restart: bool
    ) -> tuple[tuple[Stage, ...], tuple[str, ...]]:
        """The query's stages, and notices that say where it starts if it is new."""
        session, options = request.frame.sparkSession, compiled.source_options
        location = own_checkpoint(session, request.writer)
        checkpoint, known = None, self._records.get(request.name)
        is_fresh = request.name in self._fresh or (known is not None and known.fresh_at_ms > 0)
        if location is not None and not is_fresh:
            checkpoint = read_checkpoint(session, location, partial(last_written, session, request.writer, location))
            is_settled = self._imports or request.deployed or (is_restart and checkpoint is None)
            if self._script.start_from == STATE and has_state(compiled) and not is_settled:
                raise InvalidInput(
                    "deploy has not seen this query, so it has not imported its state",
                    query=request.name,
                    hint="start it before the script blocks in awaitTermination() or a sleep loop, "
                    "and deploy with --replace; or choose another --start-from",
                )
        first, *rest = (stage for stage, _ in compiled.stages)
        try:
            if request.deployed:
                # It keeps its starting offsets. As on Spark, the options do not apply to an added topic.
                require_start_from(checkpoint, self._script.start_from)
                inputs = first.inputs
            else:
                inputs = with_starts(
                    first.inputs, options, checkpoint, self._script.start_from, self._admin, self.latest.of
                )
        except InvalidInput as error:
            raise InvalidInput(error.message, query=request.name, **error.fields, hint=error.hint) from None
        first_batch, ends = continuation(inputs, checkpoint, self._script.start_from)
        if request.deployed and isinstance(deployed := request.deployed[0].definition, dict):
            # Like its starting offsets, this is fixed when the query is first deployed.
            ends = deployed.get(FIRST_TRIGGER, {})
        if ends and isinstance(first.definition, dict):
            first = replace(first, definition={**first.definition, FIRST_TRIGGER: ends})
        interval_s = trigger_interval_s(session, request.writer.trigger) or None
        stages = [_limited(replace(first, inputs=inputs, interval_s=interval_s), options, session), *rest]
        if compiled.delivered is not None:
            delivery = delivery_stage(stages[-1], first_batch=first_batch)
            if began_with_kafka_sink(request):
                delivery = replace(delivery, definition={**definition_of(delivery), APPENDED: True})
            stages.append(delivery)
        if request.deployed:
            return tuple(stages), ()
        report = self._start_report(request, is_restart=is_restart)
        if checkpoint is None:
            return tuple(stages), report.without_checkpoint(options)
        start = f"--start-from {self._script.start_from}" if checkpoint.has_state else "its committed offsets"
        notices = report.with_checkpoint(start)
        if ends and location is not None:
            open_sink(session, request.writer).require_known_outcome(CheckpointFiles(session, location))
            notices += (Notice(f"{request.name} first repeats batch {first_batch}, which Spark has not committed"),)
        return tuple(stages), notices

    def _record(
        self, request: QueryRequest, compiled: CompiledQuery | RunsOnSpark, stages: Sequence[Stage]
    ) -> QueryRecord:
        writer, masked = request.writer, self._secrets.masked
        guarantee = guarantee_of(
            writer,
            on_engine=bool(stages),
            exactly_once_writes=self._settings.exactly_once_writes,
            delivered=any(stage.kind == DELIVERY for stage in stages),
            table_format=writer.table and table_format(request.frame.sparkSession, writer.table, writer.format),
            reads_socket=reads_socket(request.frame),
            leaves_main_branch=open_sink(request.frame.sparkSession, writer).leaves_main_branch(),
        )
        self._require_guarantee(request.name, guarantee.level, guarantee.reason)
        ours = [each for each in kafka_sources(request.frame) if self._settings.is_service_kafka(each.get(SERVERS, ""))]
        topics = (topic.strip() for each in ours for topic in each.get("subscribe", "").split(","))
        to_kafka = writer.format.lower() == "kafka" and self._settings.is_service_kafka(writer.options.get(SERVERS, ""))
        known = None if request.name in self._fresh else self._records.get(request.name)
        latest = tuple(self.latest.resolve(request.frame, ours).items()) if known is None else known.latest_offsets
        if isinstance(compiled, RunsOnSpark):
            reason, no_state, (steps, arrow_batches) = compiled.reason, compiled.no_state, describe_steps(request)
        else:
            reason, no_state, steps, arrow_batches = "", False, engine_steps(compiled, request.frame, writer), False
        refs = self._refs(request, stages)
        sink, state = refs.texts(_state_without_checkpoint(stages))
        record = QueryRecord(
            name=request.name,
            engine=ROLLFORWARD if stages else SPARK,
            reason=reason,
            state=state,
            sink=sink,
            guarantee=str(guarantee.level),
            guarantee_reason=guarantee.reason,
            topics=tuple(dict.fromkeys(filter(None, topics))),
            topic=writer.options.get("topic", "").strip() if to_kafka else "",
            output_mode=writer.output_mode,
            checkpoint=location_hash(request.frame.sparkSession, writer),
            columns=tuple((masked(field.name), field.dataType.simpleString()) for field in request.frame.schema),
            stages=tuple(stage.name for stage in stages),
            is_bounded=bool(writer.trigger.keys() & {"once", "availableNow"}),
            latest_offsets=latest,
            steps=masked(steps),
            query_name="" if self.names.is_later_location(request.name) else masked(writer.query_name or ""),
            refs=refs.to_json(),
            no_state=no_state,
            arrow_batches=arrow_batches,
            named_checkpoint=masked(_named_checkpoint(request.frame.sparkSession, writer)),
        )
        if known is not None:
            record = replace(record, fresh_at_ms=known.fresh_at_ms, old_checkpoints=known.old_checkpoints)
        return with_lineage(record, request.frame, writer, self._settings, masked, self._script)

    def _require_guarantee(self, query: str, level: str, reason: str) -> None:
        if self._script.require == EXACTLY_ONCE and level != EXACTLY_ONCE:
            raise InvalidInput(
                "the query's sink is not exactly-once",
                query=query,
                guarantee=level,
                reason=reason,
                hint="change the sink, or deploy without --require",
            )

    def _refs(self, request: QueryRequest, stages: Sequence[Stage]) -> QueryRefs:
        checkpoint = None
        if not stages and is_recoverable(request.writer):
            location = own_checkpoint(request.frame.sparkSession, request.writer)
            checkpoint = CheckpointRef(location or checkpoint_root(self._settings, self._pipeline), not location)
        return QueryRefs(sink_ref(request.writer), checkpoint).masked(self._secrets.masked)

    def _topic_id(self, topic: str) -> str:
        found = self._admin.describe([topic]).get(topic)
        return "" if found is None else found.topic_id

    def _partitions(self, topic: str) -> int:
        found = self._admin.describe([topic]).get(topic)
        if found is None:
            raise InvalidConfig(
                "source topic does not exist", topic=topic, hint="create it, or correct the script's `subscribe` option"
            )
        return found.partitions


def _compile(request: QueryRequest) -> CompiledQuery | RunsOnSpark:
    """Compile a script's streaming query, leaving it or its sink to Spark if its Kafka options need the Java client.

    For a query that is already deployed, such options do not move its source or sink to Spark, and a delivery stage
    stays, whatever the sink becomes.
    """
    deployed, needed = request.deployed, _java_sink_options(request)
    uses_spark_sink = deployed[-1].kind == DELIVERY if deployed else bool(needed)
    compiled = compile_query(replace(request, uses_spark_sink=uses_spark_sink))
    if compiled == STATELESS and uses_spark_sink and needed:
        return RunsOnSpark(f"its Kafka sink sets {needed}")
    if (
        isinstance(compiled, CompiledQuery)
        and not deployed
        and (needed := java_source_options(compiled.source_options))
    ):
        return RunsOnSpark(f"its Kafka source sets {needed}")
    return compiled


def _state_without_checkpoint(stages: Sequence[Stage]) -> str:
    if not stages:
        return "none: Spark starts this query anew in every run"
    return "transactional stores" if any(stage.state_schema for stage in stages) else "offsets in Kafka"


def _java_sink_options(request: QueryRequest) -> str:
    return java_sink_options(request.writer.options) if request.writer.format.lower() == "kafka" else ""


def _notices(request: QueryRequest, compiled: CompiledQuery, record: QueryRecord, *, is_new: bool) -> tuple[str, ...]:
    is_delivered = compiled.delivered is not None
    sink = {} if is_delivered else request.writer.options
    notices = ignored_notices(request.name, compiled.source_options, sink) if is_new else []
    if warning := difference_warning(request.name, record.differences):
        notices.append(warning)
    if is_new and is_delivered and (needed := _java_sink_options(request)):
        text = f"{request.name} sets {needed}, so Spark's Kafka sink writes its results, at least once"
        notices.append(Notice(text, f"with {needed}, Spark's Kafka sink writes these at least once", request.name))
    if is_delivered and record.topic and not _java_sink_options(request):
        notices.append(
            f"{request.name} has had another sink, so Spark's Kafka sink writes its results, at least once; "
            f"after --start-fresh {request.name} they are written exactly once"
        )
    # A location that comes from the session would change with the name.
    if (
        keeps_checkpoint(compiled)
        and not began_with_kafka_sink(request)
        and request.writer.options.get("checkpointlocation")
    ):
        notices.append(
            f"{request.name} has no state, and stays on the engine to keep its dead letters, rewind and reset; it would "
            "be faster on its Spark checkpoint, from which it continues if you give it a new queryName"
        )
    return tuple(notices)


def _still_on_spark(known: QueryRecord, request: QueryRequest) -> RunsOnSpark:
    """Explain why a query that was deployed on Spark's own engine stays there after its code is replaced.

    Raises `InvalidInput` if the query has gained state.
    """
    compiled = _compile(request)
    if isinstance(compiled, RunsOnSpark):
        return compiled
    if known.is_left_for_lack_of_state and not has_state(compiled):
        return RunsOnSpark(f"{NO_STATE}its checkpoint is there; give it a new queryName to move it", no_state=True)
    if known.is_left_for_lack_of_state:
        raise InvalidInput(
            "the deployed query runs on Spark, and its new version needs Rollforward's engine",
            query=known.name,
            hint="if it sets checkpointLocation, give it a new queryName, and it continues from the offsets there; "
            f"or add --start-fresh {known.name}, which starts it from its startingOffsets",
        )
    return RunsOnSpark("its checkpoint is there; give it a new queryName to move it")


def _require_same(name: str, compiled: CompiledQuery | RunsOnSpark, stored: Sequence[Stage]) -> CompiledQuery:
    """Require the compiled query to match the deployed one.

    The same code may build another query from other variables or files, and that must not get this one's state.
    """

    def shape(stages: Sequence[Stage]) -> list[object]:
        return [
            (
                s.name,
                {n: each.topic for n, each in s.read_inputs.items()},
                s.output.topic,
                s.state_schema,
                definition_of(s).get(ADDED_STORES),
                stage_slots(s),
            )
            for s in stages
        ]

    if isinstance(compiled, RunsOnSpark):
        reason = f"it would run on Spark, because {compiled.reason}"
    elif shape([stage for stage, _ in compiled.stages]) != shape(stored[: -1 if compiled.delivered else None]):
        reason = "its topics or stateful operators differ"
    else:
        return compiled
    raise InvalidConfig(
        "the script builds another query than the one that was deployed",
        query=name,
        reason=reason,
        hint="restore its environment variables and configuration files, or deploy it with --replace",
    )


def has_state(compiled: CompiledQuery) -> bool:
    """Whether any operator of the query keeps state."""
    return any(stage.state_schema for stage, _ in compiled.stages)


def _past_old_checkpoint(request: QueryRequest, record: QueryRecord) -> QueryRequest:
    """Keep a query on Spark away from any checkpoint that it had before a fresh start."""
    if location_hash(request.frame.sparkSession, request.writer) not in record.old_checkpoints:
        return request
    return replace(request, writer=replace(request.writer, checkpoint_folder=fresh_folder(record)))


def checkpoint_root(settings: Settings, pipeline: str) -> str:
    """Where the pipeline keeps the checkpoints of queries that name none."""
    return f"{settings.checkpoint_url.rstrip('/') or settings.home / 'checkpoints'}/{pipeline}"


def is_recoverable(writer: Writer) -> bool:
    """Whether Spark can restart the query from a checkpoint."""
    return writer.format.lower() != "memory" or writer.output_mode == "complete"


def checkpoint_hash(writer: Writer) -> str:
    """A hash of the `checkpointLocation` option, which may hold a secret; empty without one."""
    location = writer.options.get("checkpointlocation", writer.replaced_checkpoint).rstrip("/")
    return hashlib.sha256(location.encode()).hexdigest()[:16] if location else ""


def location_hash(session: SparkSession, writer: Writer) -> str:
    """`checkpoint_hash`, also of a location that the session's setting gives the query."""
    location = own_checkpoint(session, replace(writer, checkpoint_folder=""))
    return checkpoint_hash(replace(writer, options={"checkpointlocation": location}) if location else writer)


def _named_checkpoint(session: SparkSession, writer: Writer) -> str:
    location = own_checkpoint(session, replace(writer, checkpoint_folder=""))
    return location_of(session, "parquet", location, None) if location else ""


def _limited(stage: Stage, options: Sequence[Mapping[str, str]], session: SparkSession) -> Stage:
    """The query's first stage with its sources' `maxOffsetsPerTrigger`, `minOffsetsPerTrigger` and `maxTriggerDelay`
    applied.
    """
    limits = []
    for source in {tuple(sorted(each.items())): each for each in options}.values():
        most, least = (_offsets_option(source, name) for name in ("maxOffsetsPerTrigger", "minOffsetsPerTrigger"))
        delay = source.get("maxtriggerdelay", "15m")
        delay_ms = duration_ms(session, delay) if least else 0
        limits.append(SourceLimit([at for at, each in enumerate(options) if each == source], most, least, delay_ms))
    total = sum(each.max_offsets for each in limits) if all(each.max_offsets for each in limits) else 0
    if any(each.min_offsets for each in limits) or (len(limits) > 1 and any(each.max_offsets for each in limits)):
        assert isinstance(stage.definition, dict)
        stage = replace(stage, definition={**stage.definition, LIMITS: [asdict(each) for each in limits]})
    return replace(stage, max_records=total)


def _offsets_option(options: Mapping[str, str], name: str) -> int:
    """The integer value of an offsets-per-trigger option; 0 if it is not set."""
    text = options.get(name.lower())
    if text is not None and not (text.strip().isdigit() and int(text) > 0):
        raise IllegalArgumentException(f"{name} must be a positive integer.")
    return int(text or 0)


def _require_sink(session: SparkSession, writer: Writer) -> None:
    """Check that the sink's jar is available. Spark would report a missing one only at the first start."""
    if writer.format.lower() in _BUILT_IN_SINKS or writer.table is not None:
        return
    if not has_format(session, writer.format):
        hint = package_hint(writer.format)
        raise InvalidInput("Spark cannot find the sink's format", format=writer.format, hint=hint)


def _with_table_path(session: SparkSession, writer: Writer) -> Writer:
    """Give a `toTable` sink an explicit path if its table's files exist and the catalog does not know the table.

    Spark's default catalog forgets its tables when the process exits, and then refuses to create one over the old
    files.
    """
    if writer.table is None or "path" in writer.options or session.catalog.tableExists(writer.table):
        return writer
    path = existing_table_folder(session, writer.table)
    return replace(writer, options={**writer.options, "path": path}) if path else writer
