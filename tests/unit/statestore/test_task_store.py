"""A task's store answers as a dict does, whatever its filter, cache and write buffer hold."""

import random
from contextlib import closing
from itertools import pairwise

import pyarrow as pa
import pytest

from statestore.checksums.checksum import EMPTY, entry_hashes, updated_checksum
from statestore.columnar.radix import last_sorted_rows, sorted_rows
from statestore.config import RocksConfig, StoreSpec, TaskSpec, UncommittedConfig
from statestore.local.checkpoint import ChangelogPosition, TaskDatabase
from statestore.log.batch_log import CommitRecord
from statestore.server.attempts import StagedAttempt
from statestore.server.task_store import TaskStore
from statestore.store import Isolation
from tests.support.task import state_rows
from tests.support.waiting import await_

STAMP = (1).to_bytes(8, "big")


def binary(items):
    return pa.array(list(items), pa.binary())


@pytest.fixture
def opened(tmp_path):
    spec = TaskSpec("p", "q", 0, 1, "batches", "out", "dead", StoreSpec("s", "changelog", "id"), tmp_path)
    rocks = RocksConfig(entry_cache_bytes=4_000)
    with closing(TaskDatabase(tmp_path, ["s"], rocks)) as database:
        limits = UncommittedConfig(bytes_max=64 * 1024)
        with closing(TaskStore(spec, database, rocks, limits, stream_time_ms=-1, with_digest=True)) as store:
            yield store


def write(store, changes, digest, folder):
    staged = StagedAttempt(0, 0, 0, folder=folder, bytes_max=1 << 20)
    staged.add(state_rows(changes))
    return store.write(staged, -1, digest)


def first_key(store, lower):
    with closing(store.scan(pa.table({"lower": binary([lower]), "upper": binary([None])}), 1)) as scan:
        found = [key for rows in scan for key in rows.column("key").to_pylist()]
    store.gaps.add(scan.gaps)
    return found[0] if found else None


def test_reads_scans_and_checksum_follow_the_commits_while_the_filter_is_built_and_dropped(
    opened, tmp_path, monkeypatch
):
    monkeypatch.setattr("statestore.server.key_filter.ABSENT_MIN", 10)
    monkeypatch.setattr("statestore.server.key_filter._WORDS_MIN", 1)
    draw, model, digest, filters, spills = random.Random(3), {}, EMPTY, [], set()
    for batch in range(40):
        count = 1_500 if batch == 35 else 60
        changes = dict.fromkeys(draw.sample(sorted(model), len(model) * 3 // 4))
        changes |= {b"k%d" % draw.randrange(10_000): draw.randbytes(3) for _ in range(count)}
        write(opened, {b"replaced attempt": b"1"}, digest, tmp_path)
        written = write(opened, changes, digest, tmp_path)
        spills.add(opened.transaction.spilled)
        keys = [*changes, *model, b"replaced attempt"]
        assert opened.read(binary(keys)).to_pylist() == [model.get(key) for key in keys]
        model |= {key: value and STAMP + value for key, value in changes.items()}
        model = {key: value for key, value in model.items() if value}
        if batch % 3 == 0:
            assert dict(opened.entries(None, None, Isolation.READ_UNCOMMITTED)) == model
        opened.apply(CommitRecord(batch, 0, "p", {"s": ChangelogPosition("id", 1)}, {}).checkpoint(1, 1), -1, written)
        digest = written.digest
        assert digest == updated_checksum(EMPTY, added=entry_hashes(list(model), list(model.values())), removed=[])
        assert opened.read(binary(keys)).to_pylist() == [model.get(key) for key in keys]
        for lower in (b"", b"k5", b"k999", b"l"):
            assert first_key(opened, lower) == min((key for key in model if key >= lower), default=None)
        filters.append(opened._filter.bytes > 0)
    assert {(False, True), (True, False)} <= set(pairwise(filters))
    assert spills == {False, True}


def test_many_small_writes_stay_in_memory(opened, tmp_path):
    write(opened, {b"%04d" % number: b"v" for number in range(900)}, EMPTY, tmp_path)
    assert not opened.transaction.spilled


@pytest.mark.parametrize("count", [0, 1, 16, 17, 300, 3_000])
def test_the_radix_sort_is_stable_and_orders_unsigned_bytes(count):
    draw = random.Random(count)
    prefixes = (b"", b"\xff" * 30, b"\xff" * 30 + b"\0", b"a" * 9)
    keys = [draw.choice(prefixes) + bytes(draw.choices(b"\0a\x80\xff", k=draw.randrange(6))) for _ in range(count)]
    for some in (keys, [b""] * count, [b"same"] * count):
        column = binary([b"before", *some]).slice(1)
        assert sorted_rows(column).tolist() == sorted(range(count), key=some.__getitem__)
        last = {key: row for row, key in enumerate(some)}
        assert last_sorted_rows(column).tolist() == [last[key] for key in sorted(last)]


def test_a_batch_that_fills_the_log_is_flushed_without_a_further_write(opened, tmp_path):
    opened._log_bytes_max = 1_000
    written = write(opened, {b"key": bytes(2_000)}, EMPTY, tmp_path)
    opened.apply(CommitRecord(0, 0, "p", {"s": ChangelogPosition("id", 1)}, {}).checkpoint(1, 1), -1, written)
    await_("a table file", lambda: any(tmp_path.glob("*.sst")))


def test_the_caches_of_a_small_store_stay_small_while_its_keys_come_and_go(tmp_path):
    """As in deduplication: each key is written once, scanned when it is due, and deleted."""
    spec = TaskSpec("p", "q", 0, 1, "batches", "out", "dead", StoreSpec("s", "changelog", "id"), tmp_path)
    rocks, digest, used = RocksConfig(), EMPTY, []
    keys = [[b"%032d" % (batch * 500 + number) for number in range(500)] for batch in range(120)]
    with (
        closing(TaskDatabase(tmp_path, ["s"], rocks)) as database,
        closing(TaskStore(spec, database, rocks, UncommittedConfig(), stream_time_ms=-1, with_digest=True)) as store,
    ):
        for batch, new in enumerate(keys):
            due = keys[batch - 4] if batch >= 4 else []
            assert due == [key for key, _ in store.entries(None, due[-1] if due else b"", Isolation.READ_COMMITTED)]
            written = write(store, dict.fromkeys(due) | dict.fromkeys(new, bytes(20)), digest, tmp_path)
            record = CommitRecord(batch, 0, "p", {"s": ChangelogPosition("id", 1)}, {})
            store.apply(record.checkpoint(1, 1), -1, written)
            digest = written.digest
            if batch % 2:
                database.database.flush()
                await_("the compaction", lambda: is_compacted(database.database))
            used.append((store._cache.bytes, store.metrics()["memory"]["block_cache"]))
        assert [None] * 500 + [STAMP + bytes(20)] * 500 == store.read(binary(keys[-5] + keys[-4])).to_pylist()
    # The state is 120 kB, and 3.6 MB have passed through it.
    assert max(entries for entries, _ in used) < 400_000
    assert max(blocks for _, blocks in used) < 1_000_000


def is_compacted(database):
    return not database.property("s", "compaction-pending") and not database.property("s", "num-running-compactions")
