"""What a resumed rewind does if input has expired meanwhile."""

from unittest.mock import MagicMock, Mock

import pytest

from ops.undo import restore
from ops.undo.plan import Request, RewindPlan
from pipelines.undo.query_plan import QueryPlan
from pipelines.undo.sink_plan import Effect, SinkPlan
from statestore.errors import InvalidInput
from statestore.snapshots.points import STOP, RestorePoint

EFFECTS = {"emptied": Effect.REMOVED, "pending": Effect.REMOVED, "sums": Effect.RESENT}


@pytest.mark.parametrize("expired", EFFECTS)
def test_it_fails_and_takes_back_only_the_queries_that_have_lost_rows(monkeypatch, expired):
    plans = [QueryPlan(RestorePoint(name, 0, 0, 1, STOP), SinkPlan(each, "", ""), 1) for name, each in EFFECTS.items()]
    plan = RewindPlan("id", "p", Request(at_ms=0), tuple(plans), removed={"emptied": "VERSION AS OF 3"})
    queries = {name: Mock() for name in EFFECTS}
    queries[expired].require_replayable.side_effect = InvalidInput("deleted")
    monkeypatch.setattr(restore, "queries_of", lambda *_: queries)
    with pytest.raises(InvalidInput, match=r"deleted.*--abandon"):
        restore.Restore(None, Mock(), Mock(), MagicMock(), Mock()).require_replayable(plan)
    assert ["emptied"] == [name for name, query in queries.items() if query.apply.called]
