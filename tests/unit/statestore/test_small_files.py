"""The number of a store's files follows its size, also if its keys only rise."""

import random
from contextlib import closing
from unittest.mock import patch

from statestore.config import RocksConfig
from statestore.rocks.database import Database
from statestore.rocks.small_files import SmallFileMerger
from tests.support.waiting import await_

ENTRIES = [(b"\0'\xff" + number.to_bytes(4), b"%d" % number) for number in range(60)]


def opened(folder):
    return closing(Database(folder, ["s"], RocksConfig()))


def write_unmerged(database):
    with patch.object(SmallFileMerger, "start"):
        for entry in ENTRIES:
            database.write({"s": [entry]})
            database.flush()


def await_few_files(folder):
    await_("the merge", lambda: len(list(folder.glob("*.sst"))) < 25)


def test_the_flushes_of_snapshots_are_merged_and_a_large_file_is_not_rewritten(tmp_path):
    folder, large = tmp_path / "store", (b"", random.Random(1).randbytes(3 << 20))
    with opened(folder) as database:
        for number, entry in enumerate([large, *ENTRIES]):
            database.write({"s": [entry]})
            database.copy_to(tmp_path / str(number))
        await_few_files(folder)
    assert (folder / max((tmp_path / "0").glob("*.sst"), key=lambda path: path.stat().st_size).name).exists()
    for number in range(0, len(ENTRIES) + 1, 6):
        with opened(tmp_path / str(number)) as copy:
            assert [large, *ENTRIES[:number]] == list(copy.scan("s"))


def test_an_existing_store_shrinks_after_its_first_write(tmp_path, monkeypatch):
    monkeypatch.setattr("statestore.rocks.small_files._FILES_MAX", 20)
    with opened(tmp_path) as database:
        write_unmerged(database)
    assert len(list(tmp_path.glob("*.sst"))) >= len(ENTRIES)
    with opened(tmp_path) as database:
        database.write({"s": [(ENTRIES[5][0], None)]})
        await_few_files(tmp_path)
    with opened(tmp_path) as database:
        assert ENTRIES[:5] + ENTRIES[6:] == list(database.scan("s"))


def test_a_column_family_can_be_dropped_and_the_store_closed_during_merges(tmp_path, monkeypatch):
    monkeypatch.setattr("statestore.rocks.small_files._FILES_MAX", 2)
    with opened(tmp_path) as database:
        write_unmerged(database)
        database.flush()
        database.drop("s")
        for entry in ENTRIES:
            database.write({"other": [entry]}, sync=True)
    with opened(tmp_path) as database:
        assert ([], ENTRIES) == (list(database.scan("s")), list(database.scan("other")))
