"""What the confirmation of a rewind covers."""

import json
from dataclasses import replace

import pytest

from ops.undo.plan import Request, RewindPlan
from pipelines.undo.query_plan import Difference, QueryPlan, ReaderPlan
from pipelines.undo.sink_plan import Effect, SinkPlan, TablePlan
from statestore.errors import InvalidInput
from statestore.snapshots.points import STOP, RestorePoint

SINK = SinkPlan(Effect.REMOVED, "foreachBatch save", "", tables=(TablePlan("/lake/orders", "", {"version": 3}),))
QUERY = QueryPlan(RestorePoint("q", 0, 0, 1, STOP), SINK, 5, differences=(Difference("shop.q", "it has timers"),))
READER = RewindPlan("id", "gold", Request(at_ms=9), (), revision=1, readers=(ReaderPlan("q"),))
PLAN = RewindPlan("id", "shop", Request(at_ms=9), (QUERY,), revision=2, downstream=(READER,))


def with_query(**fields):
    return replace(PLAN, queries=(replace(QUERY, **fields),))


@pytest.mark.parametrize(
    "plan",
    [
        with_query(offsets_again=500, notes=("it must be started by noon",)),
        replace(PLAN, id="other", request=Request(at_ms=9, allow_repeats=True), removed={"q": "VERSION AS OF 4"}),
        RewindPlan.from_json(json.loads(json.dumps(PLAN.to_json()))),
    ],
)
def test_it_outlasts_new_input_and_the_rewinds_own_progress(plan):
    assert PLAN.fingerprint == plan.fingerprint == plan.to_json()["fingerprint"]


@pytest.mark.parametrize(
    "plan",
    [
        replace(PLAN, request=Request(at_ms=8)),
        replace(PLAN, reverts_to=1),
        replace(PLAN, downstream=(READER, replace(READER, pipeline="new"))),
        replace(PLAN, downstream=(replace(READER, revision=2),)),
        replace(PLAN, downstream=(replace(READER, queries=(QUERY,)),)),
        with_query(sink=replace(SINK, effect=Effect.REPEATED)),
        with_query(sink=replace(SINK, tables=(TablePlan("/lake/orders"),))),
        with_query(differences=(*QUERY.differences, Difference("shop.q", "it joins a database"))),
    ],
)
def test_it_covers_no_other_target_query_or_effect(plan):
    with pytest.raises(InvalidInput, match="changed since the preview"):
        plan.require_previewed(PLAN.fingerprint)


def test_a_revision_alone_confirms_no_pipeline_downstream():
    replace(PLAN, downstream=()).require_previewed("", has_revision=True)
    with pytest.raises(InvalidInput, match=r"gold.*as previewed_plan"):
        PLAN.require_previewed("", has_revision=True)
    PLAN.require_previewed(PLAN.fingerprint, has_revision=True)
