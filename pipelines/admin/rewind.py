"""Rewinds a query to an earlier batch, so that it reprocesses its input from there.

Kafka is only appended to. The rewind commits a new batch whose state equals the old one's: it writes the difference to
the changelog, new commit records for the tasks, and the old source offsets. So the stores stay consistent with Kafka,
and batch numbers only increase.

A flow's result table is corrected in the transaction of its last stage, so that it is the table of that batch
(`corrections.py`). A result stream keeps its records, and gets them again.

The result topic of a single-stage aggregation is not changed. Every key that differs was updated by records after those
offsets. The query reads them again, so it rewrites the key's latest result; until then the topic is ahead of the store.
Such a query is rejected if a replay could process the records differently (`require_rewritable`).

Any rewind is rejected if another query would count the results twice, if the source records are gone, or if a replay
would not reproduce some later results (`_require_results_again`).

A script's results since the batch remain and are written again, as after restoring an older Spark checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from typing import Any, TypeVar

from pipelines.admin.aggregation_corrections import AggregationTable
from pipelines.admin.corrections import reference_corrections, result_partitions, row_corrections, window_corrections
from pipelines.admin.replay_ends import replay_ends, undone_points
from pipelines.admin.rewind_offsets import offsets_again
from pipelines.admin.rewind_offsets import ranges_of as ranges_of
from pipelines.admin.stages import QueryRewrite, StageState, content_of, stages_of
from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY
from pipelines.engine.flow.table import ResultRecord, StoredFlowTable, stored_table
from pipelines.metastore.deploy import DeployedStage, deployed_chains, log_of, require_unchanged
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan import ON_COMMIT, Query
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.plan.sink import SQL_SINK
from pipelines.plan.sql_plan import sql_plan_of
from pipelines.plan.sql_replay import sql_verdict
from pipelines.plan.stage import SCRIPT
from pipelines.reads.as_of import PastVersion, common_batch, past_version, point_store, require_point_in_time_reads
from pipelines.reads.expressions import Spark
from statestore.errors import InvalidInput, RollforwardError, Unavailable
from statestore.failpoints import reach
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from statestore.log.batch_log import PARTIAL, Planned, Range, undone_ends_record
from statestore.server.rewrite import Correction

Progress = Callable[[str, str], None]
Done = TypeVar("Done")
_CLONE_HINT = "clone the pipeline at that batch instead"
_READERS_HINT = f"drop the downstream queries and deploy them again afterwards, or {_CLONE_HINT}"
_ON_SPARK_HINT = (
    "a query on Spark keeps its position in its checkpoint; to read its input again, give it a new queryName, "
    "checkpointLocation and startingOffsets, and deploy it with --replace"
)


@dataclass(frozen=True)
class Rewound:
    """The result of a rewind. The state of `batch` was committed as the new batch `as_batch`, which is None for a dry
    run.

    `offsets_again` is the number of source offsets to reprocess. `puts` and `deletes` count keys in the stores, and
    `corrected` the rows of the result table that were put back or deleted.
    """

    query: str
    batch: int
    as_batch: int | None
    offsets_again: int
    puts: int = 0
    deletes: int = 0
    corrected: int = 0

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def chosen(row: PipelineDefinition, query: str | None, batch: int | None) -> list[DeployedStage]:
    """Return the first stage of the pipeline's named query, or of all its queries except SQL sinks.

    Raises `InvalidInput` if there is none. Batch numbers are per query, so with a `batch` exactly one query must be
    selected.
    """
    query = query and find_query(query, script_names(row.script))
    chains = deployed_chains(row)
    if not chains:
        raise InvalidInput(
            "pipeline has no query that keeps its state in Rollforward's stores",
            pipeline=row.name,
            hint=_ON_SPARK_HINT,
        )
    # A SQL sink follows its query's results through a reset or rewind, so it is selected only by name.
    firsts = {name: stages[0] for name, stages in chains.items()}
    found = [first for name, first in firsts.items() if query == name or (not query and first.stage.kind != SQL_SINK)]
    known = ", ".join(chains)
    if not found:
        is_on_spark = any(each["name"] == query for each in (row.script or {}).get("queries", ()))
        if is_on_spark:
            raise InvalidInput("query runs on Spark as written", query=query, hint=_ON_SPARK_HINT)
        raise InvalidInput("pipeline has no such query", query=query, queries=known, hint="use one of the listed names")
    if batch is not None and len(found) > 1:
        raise InvalidInput(
            "batch numbers are per query, and this pipeline has several queries",
            queries=known,
            hint="choose one with --query, or give a time with --at",
        )
    return found


def one_by_one(queries: Sequence[DeployedStage], work: Callable[[DeployedStage], Done]) -> list[Done]:
    """Run `work` on each query in turn, and return the results.

    If one fails, the raised error lists the queries already completed in its field `queries_done`.
    """
    done: list[Done] = []
    for query in queries:
        try:
            done.append(work(query))
        except RollforwardError as error:
            if not done:
                raise
            names_done = ", ".join(each.stage.query for each in queries[: len(done)])
            fields = {**error.fields, "queries_done": names_done}
            raise type(error)(error.message, hint=error.hint, **fields) from error
    return done


def rewind(
    deployed: DeployedStage,
    settings: Settings,
    registry: Registry,
    *,
    batch: int | None,
    at_ms: int | None,
    dry_run: bool = False,
    on_progress: Progress = lambda _step, _detail: None,
    spark: Spark | None = None,
) -> Rewound:
    """Rewind a stopped pipeline's query. Raises `InvalidInput` or `OutOfReach` if that is not possible.

    `spark` is called only to correct a table whose last expressions Arrow does not cover.
    """
    stages, admin = stages_of(deployed, registry), Admin(settings.kafka_config())
    name = deployed.stage.query
    require_rewindable(stages, settings, registry, admin)
    _require_same_rows(stages[-1])
    with ExitStack() as stack:
        rewrite = stack.enter_context(closing(QueryRewrite(stages, settings)))
        if not dry_run:
            rewrite.take()
        if len(stages) > 1:
            batch, at_ms = common_batch(stages, settings, batch=batch, at_ms=at_ms), None
        versions = [
            stack.enter_context(
                past_version(each, settings, batch=batch, at_ms=at_ms, store=False, on_progress=on_progress)
            )
            for each in stages
        ]
        now, batch = versions[0].cut.driver.planned, versions[0].cut.batch
        if now is None:
            raise InvalidInput("no batch has been committed yet", query=name, hint="there is nothing to rewind")
        ranges = ranges_of(versions[0], now, admin)
        table = stored_table(stages[-1].stage, spark)
        # A rewind deletes the windows that close after its batch, and only the replay brings them back.
        lacks_windows = table is not None and table.window is not None and versions[-1].may_be_undone()
        _require_results_again(versions[0], now, ranges, lacks_windows=lacks_windows)
        states = [StageState.of(version, settings) for version in versions]
        _require_delivered(versions[-1], states[-1])
        if dry_run:
            for version in versions:
                if not version.deployed.stage.stateless:
                    version.check()
            return Rewound(name, batch, None, offsets_again(now, ranges))
        return commit_rewind(rewrite, versions, states, ranges, table, settings, on_progress)


def _require_same_rows(last: DeployedStage) -> None:
    """Raise `InvalidInput` for a SQL table whose rows the replay could lose. A stream keeps those of the first pass."""
    plan = sql_plan_of(last.stage)
    if plan is None or (plan.query.stateless and not plan.query.changelog):
        return
    if causes := sql_verdict(plan).against_rewinds:
        name = last.stage.query
        hint = f"accept that with `rollforward rewind {last.pipeline} --query {name} --allow-differences {name}`"
        raise InvalidInput("the replay could lose rows", query=name, reason=causes[0].text, hint=hint)


def require_rewindable(
    stages: Sequence[DeployedStage],
    settings: Settings,
    registry: Registry,
    admin: Admin,
    row: PipelineDefinition | None = None,
) -> None:
    """Raise `InvalidInput` or `Unrecoverable` if the query with these stages cannot be rewound to any batch."""
    first, name = stages[0], stages[0].stage.query
    if first.stage.kind == SQL_SINK:
        hint = f"rewind the query that it copies, or run `rollforward reset {first.pipeline} --query {name}`"
        raise InvalidInput("query cannot be rewound", query=name, reason="it writes a sink", hint=hint)
    for each in stages:
        require_point_in_time_reads(each, settings, store=False)
        require_unchanged(each, admin)
    if (sql := stages[-1].sql) is not None and not sql.stateless:
        require_rewritable(sql, source_partitions=_partitions(sql.source.topic, admin))
    topic = stages[-1].stage.output.topic
    require_no_topic_reader(topic, name, registry, hint=_READERS_HINT, except_of_tables=True, row=row)


def commit_rewind(
    rewrite: QueryRewrite,
    versions: Sequence[PastVersion],
    states: Sequence[StageState],
    ranges: tuple[Range, ...],
    table: StoredFlowTable | AggregationTable | None,
    settings: Settings,
    on_progress: Progress,
) -> Rewound:
    """Commit each stage's past version and state as a new batch at the source offsets `ranges`, after `rewrite.take`."""
    first, batch, now = versions[0].deployed, versions[0].cut.batch, rewrite.before[0]
    assert now is not None
    name, points = first.stage.query, point_store(first, settings)
    # Build all state before fencing the tasks, so that a failure here changes nothing.
    contents = [content_of(version, version.deployed.stage.tasks) for version in versions]
    undone = undone_points(points, batch, now) if points is not None and first.stage.kind == SCRIPT else []
    ends = replay_ends(first.stage, ranges, undone).ends
    on_progress(name, "taking ownership of its tasks")
    rewrite.own("rewind")
    planned = Planned(
        rewrite.batch,
        first.stage.fingerprint,
        ranges,
        floor=now.next_floor,
        cut=now.cut,
        backfilled=now.next_backfilled,
        undone_ends_at=log_of(first, settings).next_epoch() if ends else None,
    )
    corrections = [] if table is None else _corrections(table, versions, rewrite, Admin(settings.kafka_config()))
    if points is not None:
        points.undo(after=batch, until=planned.batch - 1)
    reach("rewrite.points-undone")
    on_progress(name, "writing the changed keys")
    written = []
    for number, of_stage, its_plan in rewrite.last_first(planned):
        results = corrections if number == len(versions) - 1 else []
        records = undone_ends_record(ends) if number == 0 else {}
        deployed = versions[number].deployed
        written += states[number].commit(of_stage, deployed, contents[number], its_plan, records, results)
    puts, deletes = sum(w.puts for w in written), sum(w.deletes for w in written)
    return Rewound(name, batch, planned.batch, offsets_again(now, ranges), puts, deletes, len(corrections))


def _corrections(
    table: StoredFlowTable | AggregationTable, versions: Sequence[PastVersion], rewrite: QueryRewrite, admin: Admin
) -> list[Correction]:
    """The records that take a SQL query's result table back to the stages' `versions`.

    The query's tasks must be fenced, so that the stores and the topic no longer change.
    """
    last, topic = versions[-1], table.query.output_topic
    partitions = _partitions(topic, admin)
    if not partitions:
        raise Unavailable("result topic does not exist", topic=topic, hint="create it again, and reset the query")
    if isinstance(table, AggregationTable):
        return table.corrections(rewrite, admin, partitions)
    if table.window is not None:
        reader, begins = Reader(admin.config), admin.begins(topic, partitions=partitions)
        chunks = (chunk for number, begin in begins.items() for chunk in reader.read(topic, number, start=begin))
        written = (ResultRecord(r.key, r.value, r.timestamp_ms) for chunk in chunks for r in chunk if r.key is not None)
        records = window_corrections(table, written, last.stores(), last.key_times())
    else:
        records = row_corrections(table, rewrite.stores(-1), last.stores())
    if (at := table.references_stage) is not None:
        records += reference_corrections(table, rewrite.stores(at), versions[at].stores())
    numbers = result_partitions(table, records, partitions)
    return [(number, *record) for number, record in zip(numbers, records, strict=True)]


def require_rewritable(query: Query, *, source_partitions: int) -> None:
    """Raise `InvalidInput` unless replaying the input after a rewind is certain to overwrite every outdated result."""
    if why := why_not_rewritable(query, source_partitions=source_partitions):
        raise InvalidInput("query cannot be rewound", query=query.name, reason=why, hint=_CLONE_HINT)


def why_not_rewritable(query: Query, *, source_partitions: int) -> str:
    """Why a replay might leave outdated results of a single-stage aggregation; empty if it cannot.

    A replay may split the input into different batches. The order within a partition stays the same, but the
    interleaving of partitions can depend on the batch boundaries.
    """
    why = ""
    if query.changelog:
        why = "it reads a table, and rows removed by compaction cannot be replayed to correct their groups"
    elif query.having is not None and query.emission == ON_COMMIT:
        why = "replay may merge batches, and would then not retract a result that passed HAVING only between them"
    elif source_partitions > 1 and query.window is not None:
        why = "replay may interleave the source partitions differently, which changes which records are late"
    elif source_partitions > 1 and query.having is not None:
        why = "replay may interleave the source partitions differently, which changes the results that pass HAVING"
    return why


def _require_results_again(
    version: PastVersion, now: Planned, ranges: tuple[Range, ...], *, lacks_windows: bool
) -> None:
    """Raise `InvalidInput` if a replay from the rewind's target batch would not overwrite all later results."""
    why, instead, current_ends = "", "", {r.slot: r.end for r in now.ranges}
    if version.cut.batch < now.next_floor:
        why = f"batch {now.next_floor} was a reset or a backfill, or took corrected dead letters, and replay would not reproduce its results"
        instead = f"choose batch {now.next_floor} or a later one"
    elif lacks_windows or any(r.end > current_ends.get(r.slot, 0) for r in ranges):
        why, instead = (
            "the query was rewound earlier and has not caught up with that batch yet",
            "let it catch up first",
        )
    if why:
        raise InvalidInput(
            "query cannot be rewound to this batch",
            query=version.deployed.stage.query,
            batch=version.cut.batch,
            reason=why,
            hint=f"{instead}, or {_CLONE_HINT}",
        )


def _require_delivered(last: PastVersion, state: StageState) -> None:
    """Raise `InvalidInput` if a rewind to the target batch could discard rows that the sink has not received yet.

    That is the case if both that batch and the newest one are in the middle of a trigger.
    """
    waits = PARTIAL in state.progress and PARTIAL in last.cut.driver.finished.progress
    if waits and last.deployed.stage.kind == DELIVERY:
        raise InvalidInput(
            "query cannot be rewound to this batch",
            query=last.deployed.stage.query,
            batch=last.cut.batch,
            reason="the batch is in the middle of a trigger, and the sink has not yet received the query's newest trigger",
            hint="choose a batch that ends a trigger, or let the query finish its trigger first",
        )


def _partitions(topic: str, admin: Admin) -> int:
    """The topic's partition count, or 0 if it is missing. A later step of the rewind reports a missing topic."""
    found = admin.describe([topic]).get(topic)
    return 0 if found is None else found.partitions


def require_no_reader(
    deployed: DeployedStage, registry: Registry, *, hint: str, except_of_tables: bool = False
) -> None:
    """Raise `InvalidInput` if another query reads this one's results, since it would receive them twice.

    except_of_tables: accept a SQL query that reads only tables, if the same holds for its own readers. Its results
        depend only on the current rows.
    """
    stage = deployed.stage
    require_no_topic_reader(stage.output.topic, stage.query, registry, hint=hint, except_of_tables=except_of_tables)


def require_no_topic_reader(
    result_topic: str,
    query: str,
    registry: Registry,
    *,
    hint: str,
    except_of_tables: bool = False,
    row: PipelineDefinition | None = None,
) -> None:
    """`require_no_reader` for the query that writes this topic, on the engine or on Spark.

    row: counts in place of its pipeline's stored definition.
    """
    rows = (row if row is not None and each.name == row.name else each for each in registry.pipelines())
    if readers := topic_readers(rows, result_topic, except_of_tables=except_of_tables):
        message = "downstream queries would read the results twice"
        raise InvalidInput(message, query=query, readers=", ".join(readers), hint=hint)


def topic_readers(rows: Iterable[PipelineDefinition], result_topic: str, *, except_of_tables: bool) -> list[str]:
    """The queries on the engine that would get this topic's results twice, each as `pipeline.query`."""
    chains = [stages for each in rows for stages in deployed_chains(each).values()]
    topics, readers = [result_topic], list[str]()
    for topic in topics:
        for stages in chains:
            first, last = stages[0].stage, stages[-1].stage
            if first.kind == SQL_SINK or all(source.topic != topic for source in first.read_inputs.values()):
                continue
            if not except_of_tables or (plan := sql_plan_of(last)) is None or plan.streams:
                readers.append(f"{stages[0].pipeline}.{first.query}")
            elif last.output.topic not in topics:
                topics.append(last.output.topic)
    return list(dict.fromkeys(readers))
