"""When a rewind doubts that the replay gives an added column the same type."""

import pytest

from pipelines.tables.replayed import Doubt, Replayed
from pipelines.undo.sinks import with_doubt
from statestore.snapshots.points import RestorePoint


def doubt(codes, revision, code, *, first=1, has_other_input=False):
    body = {"history": [{"revision": number, "at": 0, "code": each} for number, each in enumerate(codes, first)]}
    point = RestorePoint("q", 0, 0, revision, reason="stop", sink={"version": 1})
    return Replayed.of(with_doubt(point, body, code, has_other_input=has_other_input).sink).doubt


@pytest.mark.parametrize(
    ("codes", "revision", "code"), [("ab", 1, "a"), ("abc", 1, "a"), ("ab", 1, "b"), ("ab", 0, "a"), ("abc", 2, "c")]
)
def test_the_code_of_the_point_and_the_only_later_code_are_known(codes, revision, code):
    assert doubt(codes, revision, code) is None


def test_a_fix_or_a_forgotten_revision_or_another_input_is_in_doubt():
    assert Doubt.CODE is doubt("abc", 1, "c")
    assert Doubt.CODE is doubt("bc", 1, "c", first=2)
    assert Doubt.INPUT is doubt("a", 1, "a", has_other_input=True)
