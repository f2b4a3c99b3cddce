"""Real checkpoints of Spark 3.5, each with the output of the uninterrupted run from whose middle it was copied.

To write the archive again, run `python -m tests.support.spark35.checkpoints`. It installs PySpark 3.5 from PyPI into a
temporary virtual environment with conda-forge's Python 3.11. It needs Java 17 as `JAVA_HOME`.
The tests read only the archive.
"""

import json
import os
import shutil
import subprocess
import tarfile
import tempfile
from collections import Counter
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from tests.support import conda
from tests.support.pyspark_jobs import oracle

HERE = Path(__file__).parent
ARCHIVE = HERE / "checkpoints.tar.xz"
PACKAGES = ("pyspark==3.5.7", "pyarrow==17.0.0", "pandas==2.2.3", "numpy==1.26.4", "setuptools==80.9.0")
# The number of input batches before the checkpoint was copied.
ON_SPARK = 2

_STORE = "spark.sql.streaming.stateStore"
_ROCKSDB = {f"{_STORE}.providerClass": "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"}
_CONF = {
    "hdfs": {},
    "rocksdb": _ROCKSDB,
    "changelog": {**_ROCKSDB, f"{_STORE}.rocksdb.changelogCheckpointing.enabled": "true"},
}
_JOBS = {
    "hdfs": "collections deduplicate_by_many deduplicate_then_window first_and_last global_totals group_state "
    "join_by_window join_inner join_semi sessions_append statistics tumbling_append two_watermarks window_over_window",
    "rocksdb": "deduplicate_by_time deduplicate_within_watermark group_state join_left_outer sessions_append "
    "tumbling_append",
    "changelog": "join_full_outer sessions_complete",
}
CASES = [f"{job}-{provider}" for provider, jobs in _JOBS.items() for job in jobs.split()]


def script_of(case):
    """The script that a case runs."""
    name = f"{case.split('-')[0]}.py"
    return HERE / name if (HERE / name).exists() else oracle.JOBS / name


def batches_of(case):
    """A case's input. The last batch closes every window."""
    crowded = oracle.crowded_batches()
    return crowded if case.startswith(("join_", "sessions_")) else [*oracle.shop_batches(), crowded[-1]]


def unpacked(case, folder, path=ARCHIVE):
    """Unpack a case. Returns its checkpoint, and its results per batch of input as `oracle.on_spark` gives them."""
    with tarfile.open(path) as archive:
        archive.extractall(folder, [each for each in archive if each.name.startswith(f"{case}/")])
    return folder / case / "checkpoint", json.loads((folder / case / "results.json").read_text())


def run_on_spark(python, work, cases):
    """Run the cases in folders below `work`, with an interpreter that has their version of PySpark."""
    for case in cases:
        folder, batches, offsets = work / case, batches_of(case), Counter()
        folder.mkdir()
        for number, messages in enumerate(batches):
            pq.write_table(oracle._table(messages, offsets), folder / f"{number}.parquet")
        conf = {"spark.sql.shuffle.partitions": "2", **_CONF[case.split("-")[1]]}
        described = {"script": str(script_of(case)), "columns": oracle._DDL, "conf": conf}
        (folder / "case.json").write_text(json.dumps({**described, "inputs": len(batches), "on_spark": ON_SPARK}))
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("SPARK_", "PYSPARK_"))}
    variables |= {"PYSPARK_PYTHON": str(python), "PYTHONPATH": str(work / "modules"), "TZ": "UTC"}
    (work / "modules").mkdir(exist_ok=True)
    # Not the whole folder of jobs, where `collections.py` would hide the standard library's module.
    shutil.copy(oracle.JOBS / "shop.py", work / "modules")
    subprocess.run([python, HERE / "run_jobs.py", *cases], check=True, env=variables, cwd=work)


def pack(work, cases, path):
    """Write the archive from the runs below `work`."""

    def kept(entry):
        # The log of the file source that stood in for Kafka has this machine's paths.
        return None if entry.name.endswith("/sources") else entry.replace(mtime=0, uname="", gname="", deep=False)

    with tarfile.open(path, "w:xz") as archive:
        for case in sorted(cases):
            results = [
                [rows for file in sorted((work / case).glob(f"{number}-*.arrow")) if (rows := _rows_in(file))]
                for number in range(len(batches_of(case)))
            ]
            (work / case / "results.json").write_text(json.dumps(results))
            for name in ("checkpoint", "results.json"):
                archive.add(work / case / name, f"{case}/{name}", filter=kept)


def _rows_in(file):
    return sorted(oracle._rows(pa.ipc.open_stream(file.read_bytes()).read_all()))


def write_archive(packages, cases, path):
    """Run the cases in a new environment with these packages, and pack them."""
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        python = work / "venv" / "bin" / "python"
        subprocess.run([conda.installed("python=3.11") / "python", "-m", "venv", work / "venv"], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", *packages], check=True)
        run_on_spark(python, work, cases)
        pack(work, cases, path)


if __name__ == "__main__":
    write_archive(PACKAGES, CASES, ARCHIVE)
