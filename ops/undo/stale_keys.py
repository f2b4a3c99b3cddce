"""Finds out whether a rewind that sends rows again can leave keys in the sink that its replay does not write."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

from ops.undo.downstream import Member
from ops.undo.scripts import Scripts
from pipelines.backfill.scripts.declarations import by_query, upsert_keys
from pipelines.metastore.registry import PipelineDefinition
from pipelines.metastore.revisions import Revision, key_shapes_of
from pipelines.plan.key_shape import KeyShape
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.undo.calls import Question
from pipelines.undo.query_plan import Difference
from pipelines.undo.sink_plan import keeps_keys
from statestore.errors import RollforwardError
from statestore.snapshots.points import REPLACEMENT, STOP, PointEntry, RestorePoint

_STAY = "so keys that the replay does not write stay in the sink until you delete them"
_MIRRORS = f"it has read undone rows of {{}}, {_STAY}"
_OTHER = f"revision {{}} has {{}}, {_STAY}"
_UNKNOWN = "revision {} may have written keys that the replay does not write, because {}"


def note_stale_keys(member: Member, scripts: Scripts) -> None:
    """Add to the member's plan a difference for each way in which its sink can keep keys of the undone rows."""
    query, plan = member.query, member.plan
    if plan is None or query.row.script is None or not keeps_keys(query.record, plan.sink):
        return
    deployed, driver = query.registry.pipeline(query.row.name), query.registry.driver(query.row.name)
    revisions = undone_revisions(deployed, plan.point, query.points, (driver and driver.revision) or 0)
    reasons = list(KeyComparison(scripts, query.record, deployed).reasons(revisions))
    if member.reader is not None and member.reader.tables:
        reasons.append(_MIRRORS.format(", ".join(member.reader.tables)))
    added = (Difference(query.full_name, reason) for reason in reasons)
    member.plan = replace(plan, differences=(*plan.differences, *added))


def undone_revisions(
    deployed: PipelineDefinition, point: RestorePoint, points: Sequence[PointEntry], last_run: int
) -> list[Revision] | None:
    """The revisions that may have written rows after the point; None if one of them is no longer kept.

    points: those of the query. `last_run` is the revision of the pipeline's latest driver.
    """
    first, kept = point.revision, deployed.revisions
    if first == 0:
        # The query's start, before which no revision has written anything.
        first = max((each.number for each in kept if (each.at or 0) * 1000 <= point.at_ms), default=1)
    elif point.reason in (STOP, REPLACEMENT) and last_run > first:
        # The next revision's driver has taken a point of any later batch.
        first += not any(each.revision == first and each.batch > point.batch for each in points)
    if first < kept[0].number:
        return None
    return [*(each for each, successor in pairwise(kept) if successor.number > first), kept[-1]]


class KeyComparison:
    """Compares the keys of a query in the code that will replay with those of the `deployed` pipeline's revisions."""

    def __init__(self, scripts: Scripts, record: QueryRecord, deployed: PipelineDefinition) -> None:
        self._scripts, self._record, self._deployed = scripts, record, deployed
        self._script = scripts[deployed.name]
        assert self._script.row.script is not None
        replaying = Script.from_json(self._script.row.script)
        self._code = replaying.code
        self._key = by_query(upsert_keys(replaying.idempotent), replaying.queries).get(record.name, ())

    def reasons(self, revisions: Sequence[Revision] | None) -> Iterator[str]:
        """Why these `undone_revisions` may have written other keys."""
        if revisions is None:
            yield "a revision since the point is no longer kept, so it may have written keys that the replay does not"
            return
        for revision in revisions:
            if reason := self._reason(revision):
                yield reason

    def _reason(self, revision: Revision) -> str:
        name, verdict = self._record.name, self._record.verdict
        assert self._deployed.script is not None
        is_deployed = revision.number == self._deployed.revisions[-1].number
        stored = key_shapes_of(self._deployed.script) if is_deployed else revision.key_shapes
        if stored is not None and name not in stored:
            return ""
        undone = KeyShape.from_json(found) if stored and (found := stored[name]) else None
        replaying = None if verdict is None else verdict.keys
        if not self._are_alike(undone, revision.code, replaying):
            if revision.code == self._code:
                return ""
            try:
                undone, replaying = self._from_running(revision)
            except RollforwardError as error:
                return _UNKNOWN.format(revision.number, f"its code cannot be run: {error.message}")
        if undone is None or replaying is None:
            return _UNKNOWN.format(revision.number, "the query is not started before the script waits for its queries")
        if differences := replaying.differences(undone):
            return _OTHER.format(revision.number, " and ".join(differences))
        if not replaying.is_comparable(undone):
            return _UNKNOWN.format(revision.number, "they depend on code or data that cannot be compared")
        return ""

    def _are_alike(self, undone: KeyShape | None, code: str, replaying: KeyShape | None) -> bool:
        """Whether both deploys have stored a shape, of their own code and in the same way."""
        if undone is None or replaying is None:
            return False
        return (undone.code, replaying.code, undone.basis) == (code, self._code, replaying.basis)

    def _from_running(self, revision: Revision) -> tuple[KeyShape | None, KeyShape | None]:
        """The shapes of the revision and of the replaying code, as both scripts build the query now."""
        name = self._record.name
        if (replaying := self._script.describe(name, Question(key=self._key)).keys) is None:
            return None, None
        row = _only_to_plan(self._deployed, self._script.row, revision)
        return self._scripts.earlier_keys(row, name, self._key), replaying


def _only_to_plan(
    deployed: PipelineDefinition, replaying: PipelineDefinition, revision: Revision
) -> PipelineDefinition:
    """A definition that runs the revision's code. With all queries on Spark, they need not fit the deployed state."""
    assert deployed.script is not None and replaying.script is not None
    records = {each["name"]: each for row in (replaying.script, deployed.script) for each in row["queries"]}
    queries = [{**each, "engine": SPARK, "stages": []} for each in records.values()]
    return replace(deployed, script={**deployed.script, "code": revision.code, "queries": queries, "require": ""})
