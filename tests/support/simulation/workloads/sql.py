"""SQL pipelines, which the real planner compiles. Each version has another constant in its results."""

import json
from collections import Counter

import pyarrow as pa
import pyarrow.parquet as pq

from pipelines.engine.rescaling import rescaled_sql
from pipelines.metastore.statement import deploy_script
from tests.support.simulation.metastore import NAME
from tests.support.simulation.trace import require, require_equal
from tests.support.simulation.workloads.base import Workload, good, late_count

_STREAM = "CREATE STREAM s (k STRING KEY, n BIGINT) WITH (kafka_topic='in', value_format='json');"
_LATE = b'{"n": 0}'
_WINDOW_MS = 60_000


def _total(value):
    return json.loads(value)["TOTAL"]


class _Sql(Workload):
    sql = ""

    def deployment(self, version, tasks):
        return deploy_script(self.sql.format(version=version), NAME, replaces=version > 1)

    def rescaled(self, stages, tasks):
        return rescaled_sql(stages, NAME, tasks)

    def _send(self, key):
        self._append(key, {"n": len(self.sent) + 1}, self._time_ms)


class Windows(_Sql):
    """One stage sums by key and minute. Windows expire, and some records are late."""

    sql = f"""{_STREAM}
        CREATE TABLE q WITH (kafka_topic='out') AS SELECT k, SUM(n) AS total, {{version}} AS version FROM s
        WINDOW TUMBLING (SIZE 1 MINUTE, RETENTION 2 MINUTES, GRACE PERIOD 1 MINUTE) GROUP BY k;"""

    def __init__(self, history):
        super().__init__(history)
        if self._partitions > 1:
            self.operations = tuple(each for each in self.operations if each not in ("rewind", "restore"))

    def _send(self, key):
        super()._send(key)
        if self._partitions == 1 and self._random.random() < 0.15:
            self._append(key, _LATE, self._time_ms - 5 * _WINDOW_MS, is_bad=True)

    def check(self, triggers, outputs, chain):
        def window(record):
            return record.key.encode() + (record.time_ms // _WINDOW_MS * _WINDOW_MS).to_bytes(8)

        totals = Counter()
        for record in good(*triggers):
            totals[window(record)] += record.fields["n"]
        expected = {(window(each), totals[window(each)]) for each in good(triggers[-1])}
        require_equal(sorted((each.key, _total(each.value)) for each in outputs), sorted(expected), "the windows")
        partitions = self._history.cluster.topics["out"].partitions
        keys = [key for each in partitions for key in {entry.key[:-8] for entry in each.history}]
        require(len(keys) == len(set(keys)), "a key's windows are in several partitions")
        late = sum(record.value == _LATE for trigger in triggers for record in trigger)
        require_equal(late_count(chain[0]), late, "the late records")


class Groups(_Sql):
    """Two stages sum a table by group. Rows move between groups and are deleted."""

    operations = ("restart", "replace", "rescale", "rescale", "reset", "collect")
    sql = """CREATE TABLE t (k STRING PRIMARY KEY, g STRING, n BIGINT) WITH (kafka_topic='in', value_format='json');
        CREATE TABLE q WITH (kafka_topic='out') AS SELECT g, SUM(n) AS total, {version} AS version FROM t GROUP BY g;"""

    def _send(self, key):
        row = {"g": f"g{self._random.randrange(4)}", "n": len(self.sent) + 1}
        self._append(key, None if self._random.random() < 0.3 else row, self._time_ms)

    def check(self, triggers, outputs, chain):
        totals = Counter()
        for row in {record.key: record for record in good(*triggers)}.values():
            if row.value is not None:
                totals[row.fields["g"].encode()] += row.fields["n"]
        require_equal(self._totals(), totals, "the groups")
        require(len({each.key for each in outputs}) == len(outputs), "a batch has written a group twice")

    def check_reset(self):
        require_equal(self._totals(), Counter(), "the groups after a reset")

    def _totals(self):
        return Counter({key: _total(value) or 0 for key, value in self.table.items() if value is not None})


class Copies(_Sql):
    """A query without state copies a stream, and a second query delivers the copy to Parquet files."""

    operations = ("restart", "replace", "rewind", "restore", "reset")
    epilogues = ("accepted_loss",)
    sql = f"""{_STREAM}
        CREATE STREAM q WITH (kafka_topic='out', sink='lake', sink_interval='1 second')
        AS SELECT k, n AS total, {{version}} AS version FROM s;"""

    def check(self, triggers, outputs, chain):
        expected = [each.fields["n"] for each in good(triggers[-1])]
        require_equal(sorted(_total(each.value) for each in outputs), expected, "the copied records")

    def is_complete(self, triggers):
        files = (pq.ParquetFile(pa.BufferReader(body)) for body, _ in self._history.lake.stored.values())
        found = Counter(total for file in files for total in file.read(use_threads=False)["total"].to_pylist())
        partitions = self._history.cluster.topics["out"].partitions
        expected = Counter(_total(entry.value) for each in partitions for entry in each.history if entry.is_committed)
        require(found <= expected, f"the sink has rows twice: {found - expected}")
        return found == expected
