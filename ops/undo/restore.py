"""Carries out a stored plan: the readers' checkpoints are held, then all sinks are restored, and then all queries."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from ops.machine.environment import Progress
from ops.undo.attempt import Attempt
from ops.undo.plan import RewindPlan
from ops.undo.scripts import Scripts
from pipelines.config.settings import Settings
from pipelines.metastore.registry import Registry
from pipelines.metastore.standing_warnings import OTHER_EDIT, StandingWarnings
from pipelines.undo.calls import HoldReader, RestoreTable, StoredRewind
from pipelines.undo.queries import RewindableQuery, queries_of
from pipelines.undo.query_plan import QueryPlan
from statestore.errors import InvalidInput, Unrecoverable
from statestore.failpoints import reach

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


@dataclass(frozen=True)
class Restore:
    """The changes of one `attempt`. Each can be repeated."""

    settings: Settings
    registry: Registry
    attempt: Attempt
    scripts: Scripts
    on_progress: Progress

    def require_replayable(self, plan: RewindPlan) -> None:
        """For a plan that an earlier attempt has stored: raise the reason if a query's input is gone by now."""
        try:
            for part in plan.parts:
                script = self.scripts[part.pipeline]
                queries = queries_of(self.settings, self.registry, script.row)
                for each in part.queries:
                    check = StoredRewind(each, awaits_removal=each in part.pending_removals)
                    if queries[each.query].stages:
                        # The engine's input is checked without the script, which may no longer run.
                        queries[each.query].require_replayable(check, None)
                    else:
                        script.check(each.query, check)
        except (InvalidInput, Unrecoverable) as error:
            # Only their replay brings the removed rows back, also if the rewind is abandoned now.
            for part in plan.parts:
                self._restore_queries(part, [each for each in part.queries if each.query in part.removed])
            hint = f"remove the cause and repeat the command, or run `rollforward rewind {plan.pipeline} --abandon`"
            raise type(error)(error.message, **error.fields, hint=hint) from error

    def warn(self, plan: RewindPlan) -> None:
        """Store the warnings that stand until backfills and edits have run again, and until readers have passed the undone rows."""
        for part in plan.parts:
            row = self.registry.pipeline(part.pipeline)
            warnings = StandingWarnings(self.registry.engine)
            edits = [warning for each in part.queries for warning in each.edit_warnings]
            for warning in (*part.warnings, *edits, *filter(None, (each.warning for each in part.readers))):
                warnings.add(row, warning)
            for warning in edits:
                warnings.end(row.name, warning.query, OTHER_EDIT)

    def run(self, plan: RewindPlan) -> RewindPlan:
        """Returns the plan with what was removed."""
        for part in plan.parts:
            self._hold_readers(part)
        for part in plan.parts:
            for each in part.pending_removals:
                plan = self._restore_sink(plan, part.pipeline, each)
        for part in plan.parts:
            self._restore_queries(part, part.queries)
            # A checkpoint that was lost is there only now.
            self._hold_readers(part)
        return plan

    def _query(self, pipeline: str, name: str) -> RewindableQuery:
        self.attempt.require_newest()
        return queries_of(self.settings, self.registry, self.registry.pipeline(pipeline))[name]

    def _hold_readers(self, part: RewindPlan) -> None:
        for each in part.readers:
            self.attempt.require_newest()
            self.scripts[part.pipeline].restore(each.query, HoldReader(bool(each.tables), each.needs_whole_commits))
            reach("rewind.reader-held")

    def _restore_sink(self, plan: RewindPlan, pipeline: str, of_query: QueryPlan) -> RewindPlan:
        name, script = of_query.query, self.scripts[pipeline]
        part = next(each for each in plan.parts if each.pipeline == pipeline)
        readers = [f"{each.pipeline}.{reader.query}" for each in plan.parts for reader in each.readers]
        done = dict(part.restored_tables.get(name, {}))
        self.on_progress(name, "removing the later rows from its sink")
        for location, mark in self._query(pipeline, name).restored_marks(of_query):
            if location not in done:
                done[location] = script.restore(name, RestoreTable(location, mark, plan.id, readers))
                if of_query.sink.tables:
                    reach("rewind.table-restored")
                    part = replace(part, restored_tables={**part.restored_tables, name: dict(done)})
                    self.attempt.store(plan.with_part(part))
        reach("rewind.sink-restored")
        texts = [f"in {location}, {text}" if of_query.sink.tables else text for location, text in done.items()]
        plan = plan.with_part(replace(part, removed={**part.removed, name: "; ".join(texts)}))
        self.attempt.store(plan)
        return plan

    def _restore_queries(self, part: RewindPlan, plans: Sequence[QueryPlan]) -> None:
        for each in plans:
            self.on_progress(each.query, "restoring its state and offsets")
            query = self._query(part.pipeline, each.query)
            query.apply(each, self.scripts[part.pipeline], _spark, self.on_progress)
            reach("rewind.query-restored")


def _spark() -> SparkSession:
    # Imported late, because only a few SQL tables need it.
    from ops.machine.small_session import session

    return session()
