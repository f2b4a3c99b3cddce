"""Which revisions a rewind undoes, and when their keys count as different."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from ops.undo.stale_keys import KeyComparison, undone_revisions
from pipelines.metastore.pipeline_body import empty_body
from pipelines.metastore.registry import definition_of
from pipelines.metastore.revisions import Revision
from pipelines.plan.key_shape import KeyParts, KeyShape
from pipelines.plan.replay import ReplayVerdict
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.undo.calls import Description
from statestore.errors import InvalidInput
from statestore.snapshots.points import INTERVAL, START, STOP, PointEntry, RestorePoint

# Number 4 was a rescale.
KEPT = tuple(Revision(number, number * 10.0, "") for number in (2, 3, 5))
NOW = KeyShape("now", "basis", KeyParts("sink", "rows", "key", ""))
SAME = replace(NOW, code="then")
OTHER = replace(SAME, parts=NOW.parts._replace(key="other"))


@pytest.mark.parametrize(
    ("revision", "reason", "later", "last_run", "undone"),
    [
        (2, INTERVAL, [], 5, [2, 3, 5]),
        (2, STOP, [], 5, [3, 5]),
        (2, STOP, [2], 5, [2, 3, 5]),
        (3, STOP, [], 3, [3, 5]),
        (4, INTERVAL, [], 5, [3, 5]),
        (4, STOP, [], 5, [5]),
        (1, STOP, [], 5, [2, 3, 5]),
        (1, INTERVAL, [], 5, None),
        (0, START, [], 5, [3, 5]),
    ],
)
def test_the_undone_revisions_are_those_that_may_have_run_after_the_point(revision, reason, later, last_run, undone):
    point, points = RestorePoint("q", 35_000, 7, revision, reason), [PointEntry("", 8, 0, each, STOP) for each in later]
    found = undone_revisions(SimpleNamespace(revisions=KEPT), point, points, last_run)
    assert undone == (found and [each.number for each in found])


def reasons(stored, *, code="then", running=OTHER):
    record = QueryRecord("q", SPARK, "", "", "", "", "", replay=ReplayVerdict(keys=NOW).to_json())
    row = definition_of("shop", {**empty_body(), "script": Script("job.py", "now", queries=(record,)).to_json()}, None)
    scripts = MagicMock()
    scripts["shop"].row, scripts["shop"].describe.return_value = row, Description(keys=NOW)
    scripts.earlier_keys.side_effect = [running]
    shapes = stored and {name: shape and shape.to_json() for name, shape in stored.items()}
    return " ".join(KeyComparison(scripts, record, row).reasons([Revision(7, None, code, key_shapes=shapes)]))


def test_stored_shapes_are_compared_without_running_the_code():
    assert "" == reasons({"q": SAME}) == reasons({"other": OTHER})
    assert "revision 7 has another key expression" in reasons({"q": OTHER}, running=SAME)
    assert "cannot be compared" in reasons({"q": replace(SAME, is_complete=False)})
    assert "" == reasons({"q": replace(NOW, is_complete=False)}, code="now")


@pytest.mark.parametrize("stored", [None, {"q": None}, {"q": replace(SAME, basis="older")}, {"q": NOW}])
def test_the_code_of_a_revision_without_a_usable_shape_is_run(stored):
    assert "" == reasons(stored, running=SAME)
    assert "another key expression" in reasons(stored)
    assert "waits for its queries" in reasons(stored, running=None)
    assert "its code cannot be run: it failed" in reasons(stored, running=InvalidInput("it failed"))
