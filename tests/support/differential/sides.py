"""Runs a generated script on stock Spark and on Rollforward, in one JVM and on the same topics.

A kill is an exception that the query does not catch. The script then runs again from the top, and the new query has only
what Kafka, the stores, the checkpoint and the sink have kept.
"""

import json
import threading
from collections import Counter
from unittest.mock import patch

import pyarrow.dataset as ds
from pyspark.errors import StreamingQueryException
from pyspark.sql.classic.dataframe import DataFrame

from ops.demo.job import committed_rows
from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, deploy_job
from pipelines.script_runtime.hosting.intercept import ScriptWriter
from pipelines.script_runtime.queries.launcher import Launcher
from pipelines.script_runtime.queries.live import Queries
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.variables import Secrets
from statestore import failpoints
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from tests.support.chains import Killed, services_of

_KILLED = "killed by the test"
_COLUMNS = "shop text, value text, batch bigint, is_current boolean, written timestamptz, token text"
_WAIT_S = 240


class StockSpark:
    """With a built-in sink it is killed before the sink writes, where it leaves the fewest duplicates."""

    def __init__(self, case, name, topics, settings, folder, postgres):
        self.case, self.name, self.settings, self.postgres = case, name, settings, postgres
        self.folder, self.query, self.is_armed, self.kills = folder / "rows", None, False, 0
        self.folder.mkdir(parents=True)
        # What the killed call of the callback wrote.
        self.written_before_kill = Counter()
        Admin(settings.kafka_config()).create(name, partitions=1, settings={})
        postgres.sql(f"CREATE TABLE {name} ({_COLUMNS})")
        self._names = {
            "KAFKA": {"kafka.bootstrap.servers": settings.bootstrap_servers},
            "TOPICS": topics,
            "OUTPUT": name,
            "TABLE": name,
            "FOLDER": str(self.folder),
            "CHECKPOINT": str(folder / "checkpoint"),
            "JDBC": postgres.jdbc,
            "DATABASE": postgres.url,
        }

    def arm(self):
        self.is_armed = True

    def start(self):
        hooks = {"start": self._start, "crash": self._crash, "has_crashed": lambda: self.kills > 0}
        names = {"__name__": "__main__", **self._names, **hooks}
        exec(compile(self.case.script, "job.py", "exec"), names)
        self.query = names["query"]

    def _start(self, writer):
        if self.is_armed and not self.case.has_callback:
            writer.foreachBatch(lambda *_: self._crash(self.case.kill))
        return writer.start()

    def _crash(self, label, batch_id=None):
        if self.is_armed and label == self.case.kill:
            self.is_armed, self._batch_id = False, 0 if self.case.live else batch_id
            raise Killed if threading.current_thread().name.startswith("query-") else RuntimeError(_KILLED)

    def finish(self, *, keep_running=False):
        """Wait until the query has processed its input, or is killed."""
        try:
            if "True" in self.case.trigger:
                assert self.query.awaitTermination(_WAIT_S)
            else:
                self.query.processAllAvailable()
        except StreamingQueryException as error:
            if _KILLED not in str(error) and not isinstance(getattr(self.query, "failure", None), Killed):
                raise
            self.kills, self.is_armed, keep_running = self.kills + 1, False, False
            self.written_before_kill = self._killed_rows()
        if not keep_running:
            self.close_query()

    def _killed_rows(self):
        if not self.case.has_callback:
            return Counter()
        return Counter({row: count for row, count in self.rows().items() if row[1] == self._batch_id})

    def rows(self):
        """The sink's rows, without the columns that differ in each run."""
        target = self.case.target if self.case.has_callback else self.case.sink
        if target == "jdbc":
            return Counter(self.postgres.sql(f"SELECT value, batch, is_current FROM {self.name}"))
        if target == "kafka":
            chunks = Reader(self.settings.kafka_config()).read(self.name, 0, start=0)
            texts = [record.value.decode() for chunk in chunks for record in chunk]
            rows = map(json.loads, texts) if self.case.has_callback else ({"value": text} for text in texts)
        elif self.case.has_callback:
            rows = ds.dataset(self.folder, partitioning="hive").to_table().to_pylist()
        else:
            rows = committed_rows(self.folder)
        return Counter((row["value"], row.get("batch")) for row in rows)

    def close_query(self):
        query, self.query = self.query, None
        if query is not None:
            query.stop()

    def close(self):
        self.close_query()


class Rollforward(StockSpark):
    """The driver's own launcher starts the query."""

    def __init__(self, case, name, topics, settings, folder, postgres):
        super().__init__(case, name, topics, settings, folder, postgres)
        self.batches, self._launcher = [], None
        self._services = services_of(settings, name)
        self._services.servers.launch()
        self._registry = Registry(settings.metastore)
        execute(deploy_job(name, Job(Script("job.py", "0" * 64, tasks=2).to_json(), ())), settings)

    def arm(self):
        super().arm()
        if not self.case.has_callback:
            failpoints.arm(self.settings.home / "points", self.case.kill)

    def start(self):
        self._close_launcher()
        row = self._registry.pipeline(self.name)
        arguments = (self._registry, self._services, Queries(), Secrets(), [], self.batches.append)
        self._launcher = launcher = Launcher(row, Script.from_json(row.script), *arguments, ignores_intervals=False)
        with patch.object(DataFrame, "writeStream", property(lambda frame: ScriptWriter(frame, launcher.start))):
            super().start()

    def _start(self, writer):
        return writer.start()

    def _close_launcher(self):
        if self._launcher is not None:
            self._launcher.writes.close(_WAIT_S)
            self._launcher.checkpoints.close(_WAIT_S)

    def close(self):
        super().close()
        self._close_launcher()
        self._services.servers.close()
        self._registry.close()
