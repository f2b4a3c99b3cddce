"""For deployed scripts that copy numbers to Parquet and Delta: their input, their files, and their failpoints."""

import fcntl
from contextlib import contextmanager

import psutil
import pyarrow.parquet as pq
from deltalake import DeltaTable

from pipelines.script_runtime.arrow_batches.query import Thresholds
from pipelines.tables.files.local import committed_files
from statestore.failpoints import arm

KINDS = ("parquet", "delta")
# The least number of records for which a new driver uses Arrow.
BACKLOG = Thresholds().start


def backlog(first=0):
    return (f'{{"n":{n}}}' for n in range(first, first + BACKLOG))


def listed_files(folder):
    """The files in the log of a Parquet sink or a Delta table."""
    return DeltaTable(folder).file_uris() if any(folder.glob("_delta_log/*.json")) else committed_files(folder)[1]


def numbers_in(files):
    return sorted(n for file in files for n in pq.ParquetFile(file).read(["n"])["n"].to_pylist())


def by_arrow(files):
    return [file for file in files if "arrow" in pq.read_metadata(file).created_by]


@contextmanager
def held_at(points, point):
    """Blocks every thread that reaches the failpoint, so that one kill finds several queries there.

    Gives a function that counts those threads in this process's children.
    """

    def waiting_in(process):
        try:
            return sum(each.path == file.name for each in process.open_files())
        except psutil.Error:
            return 0

    arm(points, point)
    with (points / point).open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield lambda: sum(waiting_in(each) for each in psutil.Process().children())
        (points / point).unlink()
