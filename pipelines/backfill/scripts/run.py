"""The backfill of one query of a script.

    1 recompute  read the records that the live query has read, and move time to the live query's
    2 state      correct what the live query still holds for the range, unless the rows go to another destination
    3 results    commit the keys that differ, or replace the range's rows slice by slice

Before each slice the scratch run catches up with the live query, which then stands still until the slice is committed.
So the slice holds the rows of exactly those records that the live query has delivered.

If a slice may be rejected, for the sake of a reader, of a removed topic or of what others have done to the sink, all slices
are also compared before step 2.
"""

from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pipelines.backfill.live import Counts, LiveQuery, Request, Steps
from pipelines.backfill.results import AppendedResults, Counted
from pipelines.backfill.scratch import scratch_database
from pipelines.backfill.scripts.analysis import Analysis, ScriptQuery, analysed
from pipelines.backfill.scripts.boundaries import Boundaries
from pipelines.backfill.scripts.downstream import Downstream
from pipelines.backfill.scripts.erased_keys import ErasedKeys
from pipelines.backfill.scripts.keyed import Keyed
from pipelines.backfill.scripts.keyed_results import GroupResults, InRange, local_boundaries
from pipelines.backfill.scripts.recompute import FailingRows, Recomputation
from pipelines.backfill.scripts.removed_results import RemovedResults
from pipelines.backfill.scripts.source_times import SourceTimes
from pipelines.backfill.scripts.spool import Spool
from pipelines.backfill.scripts.state import OpenState
from pipelines.backfill.scripts.surroundings import Surroundings
from pipelines.backfill.scripts.through_function import FunctionBackfill
from pipelines.config.names import dead_letter_topic
from pipelines.delivery.local_paths import require_shared
from pipelines.engine.program import Program
from pipelines.plan.backfills import FUNCTION
from pipelines.plan.destinations import TOPIC, Destination, parse_destination
from pipelines.plan.rejected_ranges import Period, RangesRejected
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.lake import keeps_checkpoint
from pipelines.spark.frames import cloned
from pipelines.tables.base import TableSpec
from pipelines.tables.open import clear_session_transaction, open_table
from pipelines.tables.owner import Owner
from pipelines.tables.slices import Replaceable, Slice
from pipelines.tables.time_column import NEVER, TimeColumn, quoted
from statestore.errors import InvalidInput
from statestore.rocks.database import Database
from statestore.server.staging import EMIT_VALUE

# The rows of a slice, as a multiple of the keys of a page.
_PAGES_PER_SLICE = 10
_SESSION = {
    "spark.sql.adaptive.enabled": "true",
    "spark.sql.execution.arrow.localRelationThreshold": "0",
    "spark.sql.files.ignoreCorruptFiles": "false",
    "spark.sql.files.ignoreMissingFiles": "false",
}


def script_backfill(query: ScriptQuery, around: Surroundings, request: Request, live: LiveQuery) -> Steps:
    """Backfill a script's query. Raises `InvalidInput` if that is not possible."""
    options, named = request.options, request.options.time_column
    if options.destination:
        query = replace(query, script=replace(query.script, idempotent=()))
    is_allowed = f"{query.pipeline}.{query.name}" in options.allow_differences
    time_columns = [f"{query.name}={named}"] if named else around.time_columns
    found = analysed(query, time_columns, allows_differences=is_allowed)
    replace(found.plan, needs_time_column=False).require(options)
    if (found.time is None and found.plan.method != FUNCTION) or named not in ("", found.plan.time_column):
        hint = "name a timestamp, date, window, epoch number or ISO 8601 string of the result with --time-column"
        raise InvalidInput(
            "the result has no such time column" if named else "the result's time column is not known", hint=hint
        )
    if found.reads_tables and not (options.current_tables or is_allowed):
        hint = "add --current-tables to join with its rows of today"
        raise InvalidInput("the query joins a static table, whose earlier rows are not known", hint=hint)
    if not options.destination:
        RemovedResults.of(query, found).require_range_from(request.from_ms // 1000)
    # A backfill in place leaves out some dead letters, so it has an index of its own.
    times = SourceTimes(live, found.trace, found.traced, (found.plan.time_column, bool(options.destination)))
    downstream = Downstream(query, found, around, request)
    with closing(scratch_database(live.folder)) as database:
        if found.time is None or found.plan.method == FUNCTION:
            downstream.check_function()
            backfill = FunctionBackfill(query, around, request, live, found, times, database)
            if not is_allowed and (locations := [each.location for each in downstream.sinks if each.location]):
                erased = ErasedKeys(query, found, locations, _comparing_session(live.session()))
                yield from erased.require_none_sent(backfill, live.folder)
            counts = yield from backfill.run()
        else:
            counts = yield from _Backfill(
                query, around, request, live, found, found.time, times, database, downstream
            ).run()
    own = _differences(query.name, found) if is_allowed else []
    return replace(counts, warnings=(*counts.warnings, *own, *downstream.warnings(counts)))


def _differences(query: str, found: Analysis) -> list[str]:
    """A warning for each reason why the recomputed rows can differ from those that the live query gave."""
    reasons = [each.text for each in found.causes] + ["it joins today's rows of a static table"] * found.reads_tables
    return [
        f"The backfill of {query} can lack rows that the live query gave, or give others: {each}." for each in reasons
    ]


class _Backfill:
    def __init__(
        self,
        query: ScriptQuery,
        around: Surroundings,
        request: Request,
        live: LiveQuery,
        found: Analysis,
        time: TimeColumn,
        times: SourceTimes,
        database: Database,
        downstream: Downstream,
    ) -> None:
        self._query, self._around, self._request, self._live = query, around, request, live
        self._found, self._time, self._times, self._database = found, time, times, database
        self._seconds = range(request.from_ms // 1000, request.to_ms // 1000)
        self._owner, self._downstream = f"{query.pipeline}/{query.name}", downstream
        self._is_allowed = f"{query.pipeline}.{query.name}" in request.options.allow_differences

    def run(self) -> Steps:
        """Correct the range. Raises `InvalidInput`."""
        destination = self._request.options.destination
        if self._found.keyed is not None:
            counts = yield from self.keys(self._found.keyed)
        else:
            counts = yield from self.rows(parse_destination(destination) if destination else None)
        return Counts(self._live.stages[0].tasks, warnings=(), **counts)

    def _widen(self, boundaries: Boundaries) -> None:
        self._seconds = seconds = boundaries.around(self._seconds)
        self._request = replace(self._request, from_ms=seconds.start * 1000, to_ms=seconds.stop * 1000)

    def _recomputed(
        self, programs: Sequence[Program], output: Callable[[pa.RecordBatch], None]
    ) -> Generator[None, None, Recomputation]:
        failing = FailingRows(self._live, programs, dead_letter_topic(self._query.pipeline), self._around.masked)
        # Only all records can show that the sink has rows from before the topics' first result.
        uses_index = bool(self._request.options.destination) or self._times.has_earlier_results(self._seconds)
        starts = self._times.starts(self._seconds, uses_index=uses_index)
        yield from self._times.extend_index()
        scratch = Recomputation(self._live, programs, starts, self._database, failing, output)
        yield from scratch.shadow.begin()
        return scratch

    def _report(self, scratch: Recomputation, earliest_s: int) -> None:
        if scratch.is_whole:
            self._times.index.earliest_s = earliest_s
        if earliest_s != NEVER and not self._request.options.time_column:
            self._around.on_earliest(earliest_s)

    def keys(self, keyed: Keyed) -> Counted:
        """Correct an aggregate's open groups, and the records of its topic."""
        live, compiled = self._live, self._query.planned.compiled
        assert compiled is not None and self._found.trace is not None
        if list(self._around.written_topics).count(live.stages[-1].output.topic) > 1:
            # A key that shows a time in the range may be the other query's.
            keyed = replace(keyed, shown=())
        if keyed.has_local_time:
            self._widen(local_boundaries(live.session()))
        in_range = InRange(keyed, self._seconds, live.session)
        programs = [program for _, program in compiled.stages]
        results = GroupResults(live, self._database, keyed, self._seconds)
        scratch = yield from self._recomputed([*programs[:-1], in_range.added_to(programs[-1])], results.add)
        results.end_first_pass()
        self._report(scratch, in_range.earliest_s)
        state = OpenState(live, scratch, keyed.time, self._seconds, keyed)
        corrected = yield from state.reconcile(self._found.trace.states)
        earliest_s = in_range.earliest_s if scratch.is_whole else None
        counts = yield from results.correct(earliest_s, scratch.shadow.catch_up)
        counts.update(state=corrected, removed=state.removed, records=scratch.shadow.records)
        return counts

    def rows(self, destination: Destination | None) -> Counted:
        """Replace the range's rows in the query's sink, or write them to the destination."""
        live, time, session = self._live, self._time, _comparing_session(self._live.session())
        programs = [program for _, program in self._query.with_rows().stages]
        to_topic = destination is not None and destination.kind == TOPIC
        sink = (
            self._topic(destination.name, len(programs) - 1)
            if destination and to_topic
            else self._sink(session, destination)
        )
        if not isinstance(sink, AppendedResults):
            self._widen(Boundaries(session, time, sink.as_stored, sink.margin_s))
        spool = Spool(self._database, self._query.frame.schema, time, self._seconds, session)
        scratch = yield from self._recomputed(programs, spool.add)
        counts = Counter[str]()
        if self._times.index.earliest_s in (None, NEVER):
            spool.require_times()
        self._report(scratch, spool.earliest_s)
        removed, dry_run = RemovedResults.of(self._query, self._found), self._request.dry_run
        if destination is not None and not isinstance(sink, AppendedResults):
            removed = removed.in_destination(sink.created_ms())
        slices = partial(self._slices, spool, scratch, session, removed, is_live=destination is None)
        if not isinstance(sink, AppendedResults):
            is_shared = yield from sink.survey(None if self._is_allowed else self._times.written_from_ms(self._seconds))
            may_reject = is_shared or self._downstream.needs_appends or removed.may_be_from(self._seconds.start)
            if may_reject and not dry_run:
                yield from slices(sink, dry_run=True)
        if destination is None:
            assert self._found.trace is not None
            state = OpenState(live, scratch, time, self._seconds, before_loss=removed.require_state_removable)
            if removed.may_be_from(self._seconds.start) and not dry_run:
                # A first pass discards its corrections, so that a rejection comes before any change.
                yield from (None for _ in state.reconcile(self._found.trace.states))
            counts["state"] = yield from state.reconcile(self._found.trace.states)
        if isinstance(sink, AppendedResults):
            for chunk in spool.chunks(self._seconds):
                for records in self._records(chunk).to_batches():
                    sink.add(records)
                yield None
            counts.update((yield from sink.reconcile(lambda: None)))
        else:
            counts.update((yield from slices(sink, dry_run=dry_run)))
        counts["records"] = scratch.shadow.records
        return counts

    def _slices(
        self,
        spool: Spool,
        scratch: Recomputation,
        session: SparkSession,
        removed: RemovedResults,
        sink: Replaceable,
        *,
        is_live: bool,
        dry_run: bool,
    ) -> Counted:
        around, counts = self._around, Counter[str]()
        compared = [name for at, name in enumerate(self._query.frame.columns) if at not in self._found.volatile]
        boundaries = Boundaries(session, self._time, sink.as_stored, sink.margin_s)
        # A comparison goes on after a rejected slice, so that the error names all hours.
        rejections: list[RangesRejected] = []
        rewritten: list[Period] = []
        before_removal = rewritten.extend if dry_run else self._downstream.check_removal
        for seconds in spool.slices(_PAGES_PER_SLICE * self._live.page, boundaries.at_or_after):
            with ExitStack() as stack:
                if is_live:
                    # Most of the catching up is done while the query still runs.
                    scratch.shadow.catch_up()
                    stack.enter_context(around.held())
                    scratch.shadow.catch_up()
                earliest_s = spool.earliest_s if is_live and scratch.is_whole else None
                part = Slice(
                    seconds, self._time, compared, dry_run, earliest_s, around.fence, removed.require_none_from
                )
                part = replace(part, before_removal=before_removal, allows_differences=self._is_allowed)
                wanted = stack.enter_context(spool.frame(range(seconds.start - sink.margin_s, seconds.stop)))
                try:
                    with jvm.active(session):
                        found = sink.replace(wanted, part)
                except RangesRejected as rejection:
                    if not dry_run:
                        raise
                    rejections.append(rejection)
                    found = Counter()
            counts.update(found, slices=1)
            yield {} if not dry_run and (found["added"] or found["removed"]) else None
        if rejections:
            alike = (each for each in rejections if each.message == rejections[0].message)
            raise RangesRejected.of(rejections[0], (hour for each in alike for hour in each.periods)).naming_periods()
        if dry_run:
            self._downstream.check_comparison(counts["removed"], rewritten)
        return counts

    def _sink(self, session: SparkSession, destination: Destination | None) -> Replaceable:
        settings, around = self._query.settings, self._around
        spec = self._found.append if destination is None else TableSpec(destination.kind, {"path": destination.name})
        assert spec is not None
        table = open_table(session, spec)
        require_shared(session, table.path, settings)
        if destination is not None:
            return table.as_destination(Owner(self._owner), dry_run=self._request.dry_run)
        compiled, snapshots = self._query.planned.compiled, settings.snapshot_config()
        is_declared = bool(self._query.planned.record.declared_tables)
        return table.replaceable(
            Owner(self._owner, around.identities, around.earlier_owners, is_declared=is_declared),
            keeps_ids=compiled is None or keeps_checkpoint(compiled),
            retention_s=snapshots.retention_s if snapshots else 0,
            appenders=around.appenders,
        )

    def _topic(self, topic: str, position: int) -> AppendedResults:
        if topic in self._around.written_topics:
            raise InvalidInput("a streaming query writes to the destination", topic=topic, hint="name a new topic")
        return AppendedResults(self._live, self._database, position, self._request)

    def _records(self, rows: DataFrame) -> pa.Table:
        """Rows as the records that the query's Kafka sink would write, or else as JSON. They have their row's time."""
        own = rows.columns if self._query.planned.writer.format.lower() == "kafka" else []
        whole = F.to_json(F.struct(*map(quoted, rows.columns)))
        return rows.select(
            (F.col("key") if "key" in own else F.lit(None)).cast("binary").alias("key"),
            (F.col("value") if "value" in own else whole).cast("binary").alias("value"),
            (F.expr(self._time.sql) * 1000).alias("time_ms"),
            F.lit(None).cast("int").alias("partition"),
            F.col("headers") if "headers" in own else F.lit(None).cast("string").alias("headers"),
            F.lit(EMIT_VALUE).alias("emit"),
        ).toArrow()


def _comparing_session(session: SparkSession) -> SparkSession:
    copy = cloned(session)
    for name, value in _SESSION.items():
        copy.conf.set(name, value)
    copy.conf.set("spark.sql.shuffle.partitions", str(2 * session.sparkContext.defaultParallelism))
    clear_session_transaction(copy)
    return copy
