"""A read-only open while the owner is writing.

Files that the owner deletes meanwhile are not mistaken for corruption.
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

from statestore.errors import TaskCorrupted
from statestore.local.checkpoint import TaskDatabase
from tests.support.task import ROCKS

# Each flush creates a file, and each compaction deletes the earlier ones.
OWNER = """
import sys
from pathlib import Path
from statestore.local.checkpoint import TaskDatabase
from tests.support.task import ROCKS
database = TaskDatabase(Path(sys.argv[1]), ["s"], ROCKS).database
print("open", flush=True)
while True:
    for number in range(8):
        database.write({"s": [(b"%d" % number, b"x" * 100)]})
        database.flush()
    database._db.get_column_family("s").compact_range(None, None)
"""


def test_files_that_the_owner_deletes_are_not_corruption(tmp_path: Path) -> None:
    folder = tmp_path / "0"
    with subprocess.Popen([sys.executable, "-c", OWNER, str(folder)], stdout=subprocess.PIPE) as owner:
        try:
            assert owner.stdout is not None
            assert b"open\n" == owner.stdout.readline()
            until = time.monotonic() + 5
            looks = 0
            while time.monotonic() < until:
                database = TaskDatabase.open_read_only(folder, ["s"], ROCKS)
                assert database.checkpoint() is None
                database.close()
                looks += 1
            assert owner.poll() is None
            assert looks > 10
        finally:
            owner.kill()


def test_lasting_corruption_is_reported(tmp_path: Path) -> None:
    database = TaskDatabase(tmp_path / "0", ["s"], ROCKS)
    database.database.write({"s": [(b"a", b"1")]})
    database.database.flush()
    database.close()
    for file in (tmp_path / "0").glob("*.sst"):
        file.unlink()
    with pytest.raises(TaskCorrupted, match="No such file"):
        TaskDatabase.open_read_only(tmp_path / "0", ["s"], ROCKS)
