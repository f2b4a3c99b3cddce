"""`recover --at` and `--to-batch`: takes a query to an earlier batch, so that it reprocesses its input from there.

It needs no restore point, and removes no rows. `past_commit.py` has its commit.

The result topic of a single-stage aggregation is not changed. Every key that differs was updated by records after those
offsets. The query reads them again, so it rewrites the key's latest result; until then the topic is ahead of the store.
Such a query is rejected if a replay could process the records differently (`require_rewritable`).

Any query is rejected if another query would count the results twice, if the source records are gone, or if a replay
would not reproduce some later results (`_require_results_again`).

A script's results since the batch remain and are written again, as after restoring an older Spark checkpoint.
The command first has the user accept such repeats, and other differences of the replay (`ops/undo/recover.py`).
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing

from pipelines.admin.past_commit import CLONE_HINT, Progress, Rewound, commit_past_batch, require_can_go_back
from pipelines.admin.replay_input.query import offsets_again, ranges_of
from pipelines.admin.stages import QueryRewrite, StageState, stages_of
from pipelines.config.settings import Settings
from pipelines.delivery.stage import DELIVERY
from pipelines.engine.flow.table import stored_table
from pipelines.metastore.deploy import DeployedStage, deployed_chains
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.plan.sink import SQL_SINK
from pipelines.reads.as_of import PastVersion, common_batch, past_version
from pipelines.reads.expressions import Spark
from statestore.errors import InvalidInput, RollforwardError
from statestore.kafka.admin import Admin
from statestore.log.batch_log import PARTIAL, Planned, Range

_ON_SPARK_HINT = (
    "a query on Spark keeps its position in its checkpoint; to read its input again, set its startingOffsets, "
    "and deploy with `--replace --start-fresh QUERY`"
)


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
    # A SQL sink follows its query's results through a reset or a return to a past batch, so it is selected only by name.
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


def one_by_one[Done](queries: Sequence[DeployedStage], work: Callable[[DeployedStage], Done]) -> list[Done]:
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


def recover_at(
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
    """Take a stopped pipeline's query back. Raises `InvalidInput` or `OutOfReach` if that is not possible.

    `spark` is called only to correct a table whose last expressions Arrow does not cover.
    """
    stages, admin = stages_of(deployed, registry), Admin(settings.kafka_config())
    name = deployed.stage.query
    require_can_go_back(stages, settings, registry, admin)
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
            raise InvalidInput("no batch has been committed yet", query=name, hint="there is no earlier state")
        ranges = ranges_of(versions[0], now, admin)
        table = stored_table(stages[-1].stage, spark)
        # Going back deletes the windows that close after the batch, and only the replay brings them back.
        lacks_windows = table is not None and table.window is not None and versions[-1].may_be_undone()
        _require_results_again(versions[0], now, ranges, lacks_windows=lacks_windows)
        states = [StageState.of(version, settings) for version in versions]
        _require_delivered(versions[-1], states[-1])
        if dry_run:
            for version in versions:
                if not version.deployed.stage.stateless:
                    version.check()
            return Rewound(name, batch, None, offsets_again(now, ranges))
        return commit_past_batch(rewrite, versions, states, ranges, table, settings, on_progress)


def _require_results_again(
    version: PastVersion, now: Planned, ranges: tuple[Range, ...], *, lacks_windows: bool
) -> None:
    """Raise `InvalidInput` if a replay from the target batch would not overwrite all later results."""
    why, instead, current_ends = "", "", {r.slot: r.end for r in now.ranges}
    if version.cut.batch < now.next_floor:
        why = f"batch {now.next_floor} was a reset or a backfill, or took corrected dead letters, and replay would not reproduce its results"
        instead = f"choose batch {now.next_floor} or a later one"
    elif lacks_windows or any(r.end > current_ends.get(r.slot, 0) for r in ranges):
        why, instead = (
            "the query went back earlier and has not caught up with that batch yet",
            "let it catch up first",
        )
    if why:
        raise InvalidInput(
            "query cannot go back to this batch",
            query=version.deployed.stage.query,
            batch=version.cut.batch,
            reason=why,
            hint=f"{instead}, or {CLONE_HINT}",
        )


def _require_delivered(last: PastVersion, state: StageState) -> None:
    """Raise `InvalidInput` if going back to the target batch could discard rows that the sink has not received yet.

    That is the case if both that batch and the newest one are in the middle of a trigger.
    """
    waits = PARTIAL in state.progress and PARTIAL in last.cut.driver.finished.progress
    if waits and last.deployed.stage.kind == DELIVERY:
        raise InvalidInput(
            "query cannot go back to this batch",
            query=last.deployed.stage.query,
            batch=last.cut.batch,
            reason="the batch is in the middle of a trigger, and the sink has not yet received the query's newest trigger",
            hint="choose a batch that ends a trigger, or let the query finish its trigger first",
        )
