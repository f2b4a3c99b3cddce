"""Spark's file sink over simulated storage. The claims and the replay check are real; Hadoop and Spark's log are models."""

import json
from types import SimpleNamespace

from pipelines.delivery.base import sink_failed
from pipelines.delivery.rows import result_rows
from pipelines.tables.files import log as file_log
from pipelines.tables.files.arrow_commits import FileAppends
from statestore.objects.base import ObjectMissing
from tests.support.simulation.scheduler import SCHEDULER

_LOG = "_spark_metadata/"


class _Folder:
    """`pipelines.spark.hadoop.Folder`."""

    url = status = staticmethod(str)

    def __init__(self, objects, faults):
        self._objects, self._faults = objects, faults

    def names(self, folder):
        self._faults.reach("delivery.listing")
        return [each.key.rpartition("/")[2] for each in self._objects.list(folder)]

    def exists(self, name):
        """An empty folder may or may not exist."""
        return any(self._objects.list(name)) or SCHEDULER.random.random() < 0.5

    def read(self, name):
        self._faults.reach("delivery.reading")
        try:
            return self._objects.get(name)
        except ObjectMissing:
            return None

    def write(self, name, content):
        """A crash can leave the file empty."""
        self._faults.reach("delivery.creating")
        self._objects.put(name, b"")
        self._faults.reach("delivery.created")
        self._objects.put(name, content)

    def delete(self, name):
        self._objects.delete([name])


class _Java:
    """What `FileLog` uses of a Spark session and its JVM. Every package and class in there is this object."""

    def __init__(self, objects, faults):
        self._objects, self._faults = objects, faults

    def __getattr__(self, _name):
        return self

    def __call__(self, *_):
        return self

    def new_array(self, _kind, size):
        return [None] * size

    def apply(self, status):
        return status

    def getLatestBatchId(self):
        ids = [int(each.key.removeprefix(_LOG)) for each in self._objects.list(_LOG)]
        return SimpleNamespace(isDefined=lambda: bool(ids), get=lambda: max(ids))

    def add(self, log_id, names):
        self._faults.reach("delivery.adding")
        return self._objects.put_if_absent(f"{_LOG}{log_id}", json.dumps(names).encode())


def appends(objects, faults, owner):
    file_log.Folder = lambda *_: _Folder(objects, faults)
    log = file_log.FileLog(_Java(objects, faults), "")
    return FileAppends(log, owner)


class FileSink:
    """Writes each batch as one file of JSON. `on_rows` sees the rows first."""

    def __init__(self, objects, faults, schema, on_rows):
        self._appends = appends(objects, faults, "p/q")
        self._objects, self._faults, self._schema, self._on_rows = objects, faults, schema, on_rows

    def write(self, delivery):
        try:
            if (commit := self._appends.begin(delivery)) is None:
                return 0
            chunks = [chunk for part in delivery.parts for chunk in result_rows(part, self._schema)]
            rows = [value.decode() for chunk in chunks for value in chunk.columns[-1].to_pylist()]
            self._on_rows(rows)
            name = f"part-{SCHEDULER.now}"
            self._objects.put(name, json.dumps([delivery.batch_id, rows]).encode())
            self._faults.reach("delivery.uploaded")
            commit({name: None})
            return len(rows)
        except Exception as error:
            raise sink_failed(error, delivery) from error

    def cancel(self):
        pass

    close = cancel


def delivered(objects):
    """The batch id and the rows of each file that Spark would read, in the order of the log."""
    stored = objects.stored
    entries = (stored[f"{_LOG}{log_id}"][0] for log_id in range(sum(key.startswith(_LOG) for key in stored)))
    return [json.loads(stored[name][0]) for entry in entries for name in json.loads(entry)]
