"""The block cache does not keep the blocks of dropped segments. `test_task_store.py` covers compactions."""

import random
from contextlib import closing

import pytest

from statestore.config import RocksConfig
from statestore.rocks.database import Database


@pytest.fixture
def database(tmp_path):
    with closing(Database(tmp_path, [], RocksConfig())) as database:
        yield database


def write_and_read(database, segment, kilobytes):
    draw = random.Random(1)
    entries = [(b"%04d" % number, draw.randbytes(1000)) for number in range(kilobytes)]
    database.write({segment: entries})
    database.flush()
    assert entries == list(database.scan(segment))
    return database.memory()["block_cache"]


def test_the_cache_follows_the_live_segments(database):
    for number in range(12):
        assert 200_000 < write_and_read(database, str(number), 200) < 1_200_000
        database.drop(str(number - 1))


def test_a_drop_leaves_the_blocks_of_a_large_store_cached(database):
    write_and_read(database, "live", 1000)
    used = write_and_read(database, "expired", 1000)
    database.drop("expired")
    assert used == database.memory()["block_cache"]
