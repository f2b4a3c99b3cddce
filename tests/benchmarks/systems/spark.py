"""Spark's own state in RocksDB, with its Kafka sink: at-least-once, since the sink has no transactions."""

from __future__ import annotations

import json
import os
import sys
from importlib.metadata import version
from pathlib import Path
from typing import ClassVar

import pyarrow.parquet as pq

from infra.jars import resolve
from infra.java import find_java
from tests.benchmarks import outputs
from tests.benchmarks.outputs import Expected
from tests.benchmarks.systems.base import NotPossible, System
from tests.benchmarks.workloads import OF_ALL_PEERS

PROGRAM = Path(__file__).parents[1] / "peers" / "spark_app.py"


class Spark(System):
    """Aggregations inside the JVM, on the same Spark as ours."""

    name = "spark"
    guarantee = "at-least-once"
    most = 3_000_000
    kind: ClassVar[str] = "aggregation"
    # The share of the batch limit that Spark gets. It always fills its limit, so this keeps batches at a second or two.
    batch_share: ClassVar[float] = 0.125

    @classmethod
    def with_python_state(cls) -> type[Spark]:
        """State in Python: `transformWithState`, where on Spark every access is a message to the JVM."""
        fields = {"name": f"{cls.name}-python-state", "kind": "python", "most": 120_000, "batch_share": 0.01}
        return type("PythonState", (cls,), fields)

    @classmethod
    def with_large_python_batches(cls) -> type[Spark]:
        """The same with batches of 300,000 records, which touch nearly all of 100,000 keys."""
        fields = {"name": f"{cls.name}-python-large", "kind": "python", "most": 1_200_000, "batch_share": 0.075}
        return type("LargePythonState", (cls,), fields)

    @classmethod
    def to_parquet(cls) -> type[Spark]:
        """Updated rows are appended to Parquet by `foreachBatch`, since the file sink has no update mode."""
        return type("ToParquet", (cls,), {"name": f"{cls.name}-parquet", "kind": "parquet"})

    @classmethod
    def version(cls) -> str:
        return version("pyspark")

    def prepare(self) -> None:
        if self.kind == "python" and self.workload.peer != "key-totals":
            raise NotPossible("implemented only for the key-totals workloads")
        if self.workload.peer not in OF_ALL_PEERS or (self.kind, self.workload.peer) == ("parquet", "stateless"):
            raise NotPossible("not implemented for this workload")
        jars = resolve("connector", find_java(self.broker.cache), cache=self.broker.cache)
        self._connector = os.pathsep.join(map(str, jars))
        self.create_outputs()

    def start(self) -> None:
        environment = {
            "CONNECTOR_JARS": self._connector,
            "PYSPARK_PYTHON": sys.executable,
            "JAVA_HOME": str(self.broker.found.java_home),
            "SPARK_LOCAL_IP": "127.0.0.1",
        }
        self.spawn([sys.executable, str(PROGRAM), *self.arguments()], environment)

    def arguments(self) -> list[str]:
        """The script's arguments."""
        batch = max(1, int((self.broker.batch or 4_000_000) * self.batch_share))
        return [
            self.workload.peer,
            self.broker.bootstrap,
            self.run,
            self.topic,
            str(self.folder),
            str(batch),
            self.kind,
        ]

    def require_correct(self, expected: dict[str, Expected]) -> None:
        if self.kind != "parquet":
            super().require_correct(expected)
            return
        for table, rows in expected.items():
            written = pq.read_table(self.folder / "files" / table).sort_by("batch").drop_columns("batch").to_pylist()
            outputs.require_equal(f"{self.name} {table}", rows, {row.pop("key"): row for row in written})

    def committed(self) -> int:
        return min(self._committed(self.folder / "checkpoint" / table) for table in self.workload.tables)

    def _committed(self, checkpoint: Path) -> int:
        done = [int(path.name) for path in (checkpoint / "commits").glob("[0-9]*") if path.name.isdigit()]
        if not done:
            return 0
        offsets = (checkpoint / "offsets" / str(max(done))).read_text().splitlines()[-1]
        return sum(json.loads(offsets)[self.topic].values())
