"""Which rewinds a drop has to name, and when their replay counts as ended."""

from types import SimpleNamespace

import pytest

from ops.actions.unwritten_rows import _has_caught_up
from ops.undo.plan import Request, RewindPlan
from pipelines.metastore.positions import Position
from pipelines.metastore.undone_rows import UNDONE_ROWS, with_undone_rows
from pipelines.reads.backlog import Backlog
from pipelines.undo.query_plan import QueryPlan
from pipelines.undo.sink_plan import Effect, SinkPlan
from statestore.snapshots.points import STOP, RestorePoint

UNMEASURABLE = Backlog(is_measurable=False)


def plan(pipeline, at_ms, effects, downstream=()):
    queries = (QueryPlan(RestorePoint(each.value, at_ms, 0, 1, STOP), SinkPlan(each, "", ""), 0) for each in effects)
    return RewindPlan("id", pipeline, Request(at_ms), tuple(queries), downstream=downstream)


def test_each_pipeline_records_the_sinks_that_have_gone_back():
    stored = plan("up", 1, Effect, (plan("down", 2, [Effect.REMOVED]), plan("last", 3, [Effect.RESENT]))).to_json()
    up, down, last = (with_undone_rows({}, name, stored, is_abandoned=False) for name in ("up", "down", "last"))
    assert ({"removed", "corrected"}, 2, {}) == (set(up[UNDONE_ROWS]), down[UNDONE_ROWS]["removed"]["point_ms"], last)


@pytest.mark.parametrize(("at_ms", "expected"), [(4, (4, False)), (5, (5, False)), (6, (5, True))])
def test_only_a_rewind_that_goes_as_far_back_replaces_an_abandoned_one(at_ms, expected):
    desired = with_undone_rows({}, "p", plan("p", 5, [Effect.REMOVED]).to_json(), is_abandoned=True)
    desired = with_undone_rows(desired, "p", plan("p", at_ms, [Effect.REMOVED]).to_json(), is_abandoned=False)
    undone = desired[UNDONE_ROWS]["removed"]
    assert expected == (undone["point_ms"], undone["is_abandoned"])


@pytest.mark.parametrize(
    ("backlog", "last_batch_at", "read_until", "expected"),
    [
        (Backlog(0), 9, None, True),
        (Backlog(1, 11_000), 12, None, True),
        (Backlog(1, 9_000), 12, None, False),
        # The record's timestamp is in the future, and nothing has been replayed.
        (Backlog(1, 11_000), 9, None, False),
        (Backlog(error="the source topic does not exist"), 12, None, False),
        (UNMEASURABLE, 12, 11, True),
        (UNMEASURABLE, 12, 9, False),
        (UNMEASURABLE, 12, None, False),
    ],
)
def test_the_replay_of_a_rewind_at_ten_seconds_has_ended_only_if_that_shows(
    backlog, last_batch_at, read_until, expected
):
    report = SimpleNamespace(finished_at=last_batch_at)
    assert expected == _has_caught_up(10_000, backlog, report, Position(read_until=read_until))
