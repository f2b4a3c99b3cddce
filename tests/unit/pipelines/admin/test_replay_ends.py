"""Where a replay's triggers end if the query's topics have changed."""

import pytest

from pipelines.admin.replay_input.ends import replay_ends
from pipelines.plan.stage import SCRIPT, Stage, StageInput, StageOutput
from pipelines.plan.subscriptions import Subscriptions
from statestore.errors import InvalidInput
from statestore.log.batch_log import Range, RollbackPoint, slot_of
from statestore.snapshots.points import INTERVAL, RestorePoint

TOPICS = ["a", "b"]


def by_slot(offsets):
    return {slot_of(TOPICS.index(topic), 0): at for topic, at in offsets.items()}


def ends_of(read, start, *later):
    removed = {number: (0, "") for number, topic in enumerate(TOPICS) if topic not in read}
    topics = Subscriptions(TOPICS, [[TOPICS.index(topic) for topic in read]], removed, has_changed=True)
    stage = Stage("q", "q", SCRIPT, topics.to_definition(), tuple(map(StageInput, TOPICS)), StageOutput("out"), 1)
    ranges = [Range(topic, "", 0, at, at, TOPICS.index(topic)) for topic, at in start.items()]
    stages = (RollbackPoint(0, {}, {str(slot): at for slot, at in by_slot(each).items()}, ()) for each in later)
    return replay_ends(stage, ranges, [RestorePoint("q", 0, 0, 1, INTERVAL, (each,)) for each in stages])


def test_the_ends_stop_at_the_first_point_that_lacks_a_topic():
    both = [{"a": 1, "b": 1}, {"a": 2, "b": 2}]
    found = ends_of("ab", *both, {"a": 3}, {"a": 4, "b": 1})
    assert list(map(by_slot, both)) == found.ends
    assert "without b" in found.notes[0]
    with pytest.raises(InvalidInput, match="drops every id that recurs"):
        found.require_unmerged("q")


def test_a_topic_that_has_not_begun_is_lacking_too():
    found = ends_of("ab", {"a": 1}, {"a": 2}, {"a": 3})
    assert ((), ("b",)) == (found.ends, found.unread)


def test_a_single_trigger_without_a_topic_merges_nothing():
    found = ends_of("ab", {"a": 1, "b": 1}, {"a": 2})
    found.require_unmerged("q")
    assert ((), []) == (found.ends, found.notes)


def test_a_point_of_an_earlier_rewind_counts_only_until_the_query_has_passed_it():
    both = [{"a": 3, "b": 3}, {"a": 4, "b": 4}]
    assert list(map(by_slot, both)) == ends_of("ab", both[0], {"a": 2}, {"a": 3}, both[1]).ends


def test_a_topic_that_stays_removed_has_no_ends_and_merges_nothing():
    found = ends_of("a", {"a": 1, "b": 1}, {"a": 2}, {"a": 3})
    assert ([{0: 1}, {0: 2}, {0: 3}], []) == (found.ends, found.notes)
