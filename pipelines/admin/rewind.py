"""Rewinds a query to an earlier batch, so that it reprocesses its input from there.

Kafka is only appended to. The rewind commits a new batch whose state equals the old one's: it writes the difference to
the changelog, new commit records for the tasks, and the old source offsets. So the stores stay consistent with Kafka,
and batch numbers only increase.

The result topic is not changed. Every key that differs was updated by records after those offsets. The query reads them
again, so it rewrites the key's latest result; until then the topic is ahead of the store. A rewind is therefore
rejected if another query reads the results, if the source records are gone, if a replay could process them differently
(`require_rewritable`), or if a replay would not reproduce some later results (`_require_results_again`).

A script's query has no such guarantee. As after restoring an older Spark checkpoint, its results since the batch remain
and are written again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from typing import Any, TypeVar

from pipelines.admin.stages import QueryRewrite, StageState, content_of, stages_of
from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY
from pipelines.metastore.deploy import DeployedQuery, deployed_chains, deployed_queries, require_unchanged
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan import ON_COMMIT, Query
from pipelines.plan.sink import SQL_SINK
from pipelines.reads.as_of import PastVersion, common_batch, past_version, require_point_in_time_reads
from statestore.errors import InvalidInput, RollforwardError, Unrecoverable
from statestore.kafka.admin import Admin, is_same_id
from statestore.log.batch_log import PARTIAL, Planned, Range, slot_of

Progress = Callable[[str, str], None]
Done = TypeVar("Done")


@dataclass(frozen=True)
class Rewound:
    """The result of a rewind. The state of `batch` was committed as the new batch `as_batch`, which is None for a dry
    run.

    `offsets_again` is the number of source offsets to reprocess. `puts` and `deletes` count keys.
    """

    query: str
    batch: int
    as_batch: int | None
    offsets_again: int
    puts: int = 0
    deletes: int = 0

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def chosen(row: PipelineDefinition, query: str | None, batch: int | None) -> list[DeployedQuery]:
    """Return the first stage of the pipeline's named query, or of all its queries except SQL sinks.

    Raises `InvalidInput` if there is none. Batch numbers are per query, so with a `batch` exactly one query must be
    selected.
    """
    chains = deployed_chains(row)
    if not chains:
        raise InvalidInput("pipeline has no query that keeps its state in Rollforward's stores", pipeline=row.name)
    # A SQL sink follows its query's results through a reset or rewind, so it is selected only by name.
    firsts = {name: stages[0] for name, stages in chains.items()}
    found = [first for name, first in firsts.items() if query == name or (not query and first.stage.kind != SQL_SINK)]
    known = ", ".join(chains)
    if not found:
        raise InvalidInput("pipeline has no such query", query=query, queries=known)
    if batch is not None and len(found) > 1:
        raise InvalidInput(
            "batch numbers are per query, and this pipeline has several queries",
            queries=known,
            hint="choose one with --query",
        )
    return found


def one_by_one(queries: Sequence[DeployedQuery], work: Callable[[DeployedQuery], Done]) -> list[Done]:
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
    deployed: DeployedQuery,
    settings: Settings,
    registry: Registry,
    *,
    batch: int | None,
    at_ms: int | None,
    dry_run: bool = False,
    tell: Progress = lambda _step, _detail: None,
) -> Rewound:
    """Rewind a stopped pipeline's query. Raises `InvalidInput` or `OutOfReach` if that is not possible."""
    stages, admin = stages_of(deployed, registry), Admin(settings.kafka_config())
    first, name = stages[0], deployed.stage.query
    for each in stages:
        require_point_in_time_reads(each, settings, store=each.sql is not None)
        require_unchanged(each, admin)
    if (sql := stages[-1].sql) is not None:
        require_rewritable(sql, source_partitions=_partitions(sql.source.topic, admin))
    elif registry.pipeline(first.pipeline).sql:
        raise _not_rewritable(name, "replay may interleave its sources differently, and leave stale results")
    require_no_reader(stages[-1], registry, hint="clone the pipeline at that batch instead")
    with ExitStack() as stack:
        rewrite = stack.enter_context(closing(QueryRewrite(stages, settings)))
        if not dry_run:
            rewrite.take()
        if len(stages) > 1:
            batch, at_ms = common_batch(stages, settings, batch=batch, at_ms=at_ms), None
        versions = [
            stack.enter_context(past_version(each, settings, batch=batch, at_ms=at_ms, store=False, tell=tell))
            for each in stages
        ]
        now, batch = versions[0].cut.driver.planned, versions[0].cut.batch
        if now is None:
            raise InvalidInput("no batch has been committed yet", query=name)
        ranges = ranges_of(versions[0], now, admin)
        _require_results_again(versions[0], now, ranges)
        ends = {r.slot: r.end for r in ranges}
        again = sum(r.end - ends.get(r.slot, 0) for r in now.ranges)
        states = [StageState.of(version, settings) for version in versions]
        _require_delivered(versions[-1], states[-1])
        if dry_run:
            for version in versions:
                if not version.deployed.stage.stateless:
                    version.check()
            return Rewound(name, batch, None, again)
        # Build all state before fencing the tasks, so that a failure here changes nothing.
        contents = [content_of(version, version.deployed.stage.tasks) for version in versions]
        planned = Planned(rewrite.batch, first.stage.fingerprint, ranges, floor=now.next_floor, cut=now.cut)
        tell(name, "taking ownership of its tasks")
        rewrite.own("rewind")
        tell(name, "writing the changed keys")
        written = []
        for number, of_stage, its_plan in rewrite.last_first(planned):
            written += states[number].commit(of_stage, stages[number], contents[number], its_plan, {})
        return Rewound(name, batch, planned.batch, again, sum(w.puts for w in written), sum(w.deletes for w in written))


def require_rewritable(query: Query, *, source_partitions: int) -> None:
    """Raise `InvalidInput` unless replaying the input after a rewind is certain to overwrite every outdated result.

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
    if why:
        raise _not_rewritable(query.name, why)


def _not_rewritable(query: str, why: str) -> InvalidInput:
    hint = "clone the pipeline at that batch instead"
    return InvalidInput("query cannot be rewound", query=query, reason=why, hint=hint)


def _require_results_again(version: PastVersion, now: Planned, ranges: tuple[Range, ...]) -> None:
    """Raise `InvalidInput` if a replay from the rewind's target batch would not overwrite all later results."""
    why, current_ends = "", {r.slot: r.end for r in now.ranges}
    if version.cut.batch < now.next_floor:
        why = f"batch {now.next_floor} was a reset or a backfill, or took corrected dead letters, and replay would not reproduce its results"
    elif any(r.end > current_ends.get(r.slot, 0) for r in ranges):
        why = "the query was rewound earlier and has not caught up with that batch yet"
    if why:
        raise InvalidInput(
            "query cannot be rewound to this batch",
            query=version.deployed.stage.query,
            batch=version.cut.batch,
            reason=why,
            hint="clone the pipeline at that batch instead",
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


def require_no_reader(deployed: DeployedQuery, registry: Registry, *, hint: str) -> None:
    """Raise `InvalidInput` if another query reads this one's results, since it would receive them twice."""
    readers = [
        f"{row.name}.{other.stage.query}"
        for row in registry.pipelines()
        for other in deployed_queries(row)
        if other.stage.kind != SQL_SINK
        and any(source.topic == deployed.stage.output.topic for source in other.stage.inputs)
    ]
    if readers:
        raise InvalidInput(
            "downstream queries would read the results twice",
            query=deployed.stage.query,
            readers=", ".join(readers),
            hint=hint,
        )


def ranges_of(version: PastVersion, now: Planned, admin: Admin) -> tuple[Range, ...]:
    """The source offsets at which a rewound query resumes reading, each as a range that starts and ends there.

    Raises `InvalidInput` or `Unrecoverable` if later source records were deleted, or the topic was truncated or
    recreated.
    """
    inputs = enumerate(version.deployed.stage.inputs)
    return tuple(r for number, source in inputs for r in _input_ranges(version, now, admin, number, source.topic))


def _input_ranges(version: PastVersion, now: Planned, admin: Admin, number: int, source: str) -> tuple[Range, ...]:
    found = admin.describe([source]).get(source)
    recorded = {r.topic_id for r in now.ranges if r.input == number}
    if found is None or not recorded or not all(is_same_id(each, found.topic_id) for each in recorded):
        raise Unrecoverable(
            "source topic is missing or was recreated, so the stored offsets are no longer valid", topic=source
        )
    by_slot = version.cut.ends()
    ends = {p: by_slot.get(str(slot_of(number, p)), 0) for p in range(found.partitions)}
    if version.cut.recorded() < now.cut:
        raise InvalidInput(
            "source topic was truncated after this batch, so the batch's offsets are no longer valid",
            topic=source,
            batch=version.cut.batch,
            first=now.cut,
            hint="choose a batch with changes, numbered `first` or later, or deploy the pipeline under another name",
        )
    begins = admin.begins(source, partitions=found.partitions)
    gone = {p: begins[p] for p in begins if begins[p] > ends.get(p, 0)}
    if gone:
        partition, begin = next(iter(gone.items()))
        raise InvalidInput(
            "source records after this batch were deleted, so the query could not replay them",
            topic=source,
            partition=partition,
            wanted=ends.get(partition, 0),
            first=begin,
        )
    # A partition that was added after the batch starts at offset 0.
    return tuple(Range(source, found.topic_id, p, ends[p], ends[p], number) for p in sorted(begins))
