"""Storing and choosing restore points."""

import pytest

from statestore.config import ObjectsConfig
from statestore.errors import DataCorrupted, FormatUnsupported
from statestore.log.batch_log import RollbackPoint, TaskPoint
from statestore.objects.open import open_objects
from statestore.snapshots.compaction import Compaction
from statestore.snapshots.points import INTERVAL, PointStore, RestorePoint, point_stores


@pytest.fixture
def store(tmp_path):
    return PointStore(open_objects(ObjectsConfig(tmp_path.as_uri())), "orders", "totals", "a+b/c")


def point(batch, revision=1):
    stage = RollbackPoint(batch, {"watermark": 5}, {"0": 7}, (TaskPoint(batch, 9, "00ff", 3, 0, {"n": 2**70}),))
    return RestorePoint("totals", 1000 + batch, batch, revision, INTERVAL, (stage,), ("plan",), sink={"version": 4})


def test_the_newest_point_is_chosen_by_time_or_revision(store):
    for each in (point(-1), point(9), point(10, revision=3)):
        store.put(each)
    assert point(10, revision=3) == store.newest()
    assert point(9) == store.newest(at_ms=1009) == store.newest(before_revision=2) == store.newest(before_revision=3)
    assert point(-1) == store.newest(at_ms=1008)
    assert store.newest(at_ms=998) is None


def test_a_point_of_an_undone_history_is_never_chosen_even_if_it_is_written_late(store):
    store.put(point(1))
    store.put(point(2))
    store.undo(after=1, until=3)
    store.put(point(3))
    store.put(point(4))
    assert point(1) == store.newest(at_ms=1003)
    assert point(4) == store.newest()
    assert [point(2), point(3)] == store.read_all([entry for entry in store.entries() if entry.is_undone])


def test_the_strictest_compaction_since_a_time_is_kept_as_long_as_a_point_needs_it(store):
    topic = "t" * 249
    changes = {
        1001: Compaction(0, 9),
        1002: Compaction(5, 3),
        1003: Compaction(5, 3),
        1004: Compaction(7, 8),
        1006: None,
    }
    for at_ms, compaction in changes.items():
        store.record_compaction(topic, at_ms, compaction)
        store.put(point(at_ms - 1000))
    history = store.compaction()
    expected = [Compaction(0, 3), Compaction(5, 3), Compaction(7, 8), None]
    assert expected == [history.since(topic, at_ms) for at_ms in (1000, 1003, 1005, 1006)]
    assert [False, True] == [history.covers(topic, at_ms) for at_ms in (1000, 1001)]
    assert history.since("other", 0) is None

    store.delete(lambda entry: entry.batch != 3)
    assert Compaction(5, 3) == store.compaction().since(topic, 0)
    assert 4 == len(list(store.objects.list(store.prefix)))
    store.delete(lambda _entry: True)
    assert [] == point_stores(store.objects, "orders")


def test_another_incarnation_has_its_own_points(store):
    store.put(point(1))
    assert PointStore(store.objects, "orders", "totals", "other").newest() is None
    assert [store.prefix] == [each.prefix for each in point_stores(store.objects, "orders")]


@pytest.mark.parametrize(("body", "error"), [(b"{", DataCorrupted), (b'{"format": 2}', FormatUnsupported)])
def test_an_unreadable_point_is_not_silently_passed_over(store, body, error):
    store.put(point(1))
    store.put(point(2))
    store.objects.put(store.entries()[-1].key, body)
    with pytest.raises(error):
        store.newest()


def test_batch_numbers_that_kafka_has_lost_can_be_used_again(store):
    for batch in (1, 2, 9):
        store.put(point(batch))
    store.undo(after=1, until=3)
    store.forget_lost(after=1, before_ms=1005)
    store.put(point(3))
    assert [(1, False), (3, False), (9, False)] == [(entry.batch, entry.is_undone) for entry in store.entries()]
