"""Expired versions leave the history changelog a few at a time."""

from statestore.kinds import version_expiry
from statestore.kinds.version_expiry import TOMBSTONES_PER_PUT
from statestore.kinds.versioned import Versioned
from tests.support.statestore.fixtures import TaskUnderTest


def test_each_put_logs_a_bounded_number_of_tombstones_until_the_segment_is_gone(setup, tmp_path, monkeypatch):
    monkeypatch.setattr(version_expiry, "_KEYS_PER_SCAN", 7)
    task = TaskUnderTest(setup, tmp_path, uncommitted := [])
    committed = []

    def opened(how):
        store = how(Versioned("s", history_retention_ms=1_000, segment_interval_ms=1_000, **setup.options))
        task.open(store.version_log())
        return store

    def commit():
        committed.extend(record for record in uncommitted if record.store != "s")
        uncommitted.clear()
        store.commit(1)

    store = opened(task.open)
    try:
        # One key with more versions than a put may sweep, and many keys with one.
        for time_ms in range(1, 100):
            store.put(b"hot", b"v", time_ms)
        for key in range(100):
            store.put(b"%d" % key, b"old", 1)
            store.put(b"%d" % key, b"new", 2)
        commit()
        for step in range(5):
            if setup.transactional:
                store.put(b"rolled back", b"v", 9_000)
                store.rollback()
                uncommitted.clear()
            store.put(b"later", b"v", 9_000)
            assert sum(record.value is None for record in uncommitted) <= TOMBSTONES_PER_PUT
            assert [99] == [version.valid_from_ms for version in store.versions(b"hot")]
            commit()
            if step == 1 and setup.persistent:
                store = opened(task.restart)
        tombstones = sorted(record.key for record in committed if record.value is None)
        assert 198 == len(tombstones)
        assert sorted(record.key for record in committed if record.value is not None) == tombstones
        assert ["s"] == store.transaction.spaces()
    finally:
        task.stores.close()
