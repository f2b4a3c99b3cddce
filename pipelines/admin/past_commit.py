"""Commits the state and the offsets of a past batch as a new one. Both `rewind` and `recover --at` end with this.

Kafka is only appended to. The new batch writes the difference to the changelog, new commit records for the tasks, and the
old source offsets. So the stores stay consistent with Kafka, and batch numbers only increase.

A flow's result table is corrected in the transaction of its last stage, so that it is the table of that batch
(`corrections.py`). A result stream keeps its records, and gets them again.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from pipelines.admin.aggregation_corrections import AggregationTable
from pipelines.admin.corrections import reference_corrections, result_partitions, row_corrections, window_corrections
from pipelines.admin.replay_input.ends import replay_ends, undone_points
from pipelines.admin.replay_input.query import offsets_again
from pipelines.admin.stages import QueryRewrite, StageState, content_of
from pipelines.config.settings import Settings
from pipelines.engine.flow.table import ResultRecord, StoredFlowTable
from pipelines.metastore.deploy import DeployedStage, log_of, require_unchanged
from pipelines.metastore.owners import Owners
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan import ON_COMMIT, Query
from pipelines.plan.sink import SQL_SINK
from pipelines.plan.stage import SCRIPT
from pipelines.reads.as_of import PastVersion, point_store, require_point_in_time_reads
from pipelines.scripts.deployment.lineage import definitions_with, topic_readers
from statestore.errors import InvalidInput, Unavailable
from statestore.failpoints import reach
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from statestore.log.batch_log import Planned, Range, undone_ends_record
from statestore.server.rewrite import Correction

Progress = Callable[[str, str], None]
CLONE_HINT = "clone the pipeline at that batch instead"
_READERS_HINT = f"drop the downstream queries and deploy them again afterwards, or {CLONE_HINT}"


@dataclass(frozen=True)
class Rewound:
    """The result of going back. The state of `batch` was committed as the new batch `as_batch`, which is None for a dry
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


def require_can_go_back(
    stages: Sequence[DeployedStage],
    settings: Settings,
    registry: Registry,
    admin: Admin,
    row: PipelineDefinition | None = None,
) -> None:
    """Raise `InvalidInput` or `Unrecoverable` if the query with these stages cannot go back to any batch."""
    first, name = stages[0], stages[0].stage.query
    if first.stage.kind == SQL_SINK:
        hint = f"choose the query that it copies, or run `rollforward reset {first.pipeline} --query {name}`"
        raise InvalidInput("query cannot go back", query=name, reason="it writes a sink", hint=hint)
    for each in stages:
        require_point_in_time_reads(each, settings, store=False)
        require_unchanged(each, admin)
    Owners(settings, admin).require_sole(first.pipeline)
    if (sql := stages[-1].sql) is not None and not sql.stateless:
        require_rewritable(sql, source_partitions=_partitions(sql.source.topic, admin))
    topic = stages[-1].stage.output.topic
    require_no_topic_reader(topic, name, registry, hint=_READERS_HINT, except_of_tables=True, row=row)


def commit_past_batch(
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
    """Raise `InvalidInput` unless replaying the input is certain to overwrite every outdated result."""
    if why := why_not_rewritable(query, source_partitions=source_partitions):
        raise InvalidInput("query cannot go back", query=query.name, reason=why, hint=CLONE_HINT)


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


def _partitions(topic: str, admin: Admin) -> int:
    """The topic's partition count, or 0 if it is missing. A later step reports a missing topic."""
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
    rows = registry.pipelines() if row is None else definitions_with(registry, row)
    if readers := topic_readers(rows, result_topic, except_of_tables=except_of_tables):
        message = "downstream queries would read the results twice"
        raise InvalidInput(message, query=query, readers=", ".join(readers), hint=hint)
