"""Each kind of target of a `foreachBatch` function, behind one interface. Rows have the column `n`.

`delete` and `close` do what a function might do to rows of an earlier attempt. `current` gives the rows that are left open.
`append_as_released` appends rows and records the batch in version 1 of the target's format.
"""

import hashlib
import json
import time

import confluent_kafka as ck
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql import functions as F

from pipelines.tables.ledger import COLUMNS
from pipelines.tables.owner import identity_of
from statestore.config import KafkaConfig
from statestore.kafka.admin import Admin
from statestore.kafka.groups import GroupOffsets
from statestore.kafka.reader import Reader
from tests.support.sinks import numbers

IDENTITY = identity_of("first")


def first_write_id(kind, name):
    return hashlib.sha256(f"{kind}\n{name}\n0".encode()).hexdigest()[:16]


class Table:
    def __init__(self, database, name, key=""):
        self.database, self.name = database, name
        columns = "n bigint, loaded timestamp(6) NULL, tag varchar(200), is_open int DEFAULT 1"
        database.sql(f"CREATE TABLE {name} ({columns}{key})")

    def append(self, frame, **options):
        frame.write.save(format="jdbc", mode="append", dbtable=self.name, **self.database.jdbc, **options)

    def current(self):
        return [n for (n,) in self.database.sql(f"SELECT n FROM {self.name} WHERE is_open = 1 ORDER BY n")]

    def delete(self, n):
        self.database.sql(f"DELETE FROM {self.name} WHERE n = {n}")

    def close(self, n):
        self.database.sql(f"UPDATE {self.name} SET is_open = 0 WHERE n = {n}")

    def append_as_released(self, frame, batch_id):
        rows, entry = numbers(frame), (IDENTITY, first_write_id("jdbc", self.name), "p/q", batch_id)
        entry += (time.time_ns() // 10**6, json.dumps([{"n": str(n)} for n in rows[:3]]))
        statements = [
            f"CREATE TABLE IF NOT EXISTS rollforward_writes ({COLUMNS})",
            f"INSERT INTO {self.name} (n) VALUES {', '.join(f'({n})' for n in rows)}",
            f"INSERT INTO rollforward_writes VALUES {entry}",
        ]
        for each in [";".join(statements)] if "postgresql" in self.database.jdbc["url"] else statements:
            self.database.sql(each)


class Files:
    def __init__(self, folder):
        self.folder = folder

    def append(self, frame, **options):
        frame.write.save(str(self.folder), "parquet", "append", **options)

    def _files(self):
        return {file: pq.read_table(file) for file in self.folder.glob("*.parquet")}

    def current(self):
        return sorted(n for rows in self._files().values() for n in rows["n"].to_pylist())

    def delete(self, n):
        """Moves the other rows of its files to new ones."""
        for file in self.close(n):
            file.rename(file.with_name(f"rest-{file.name}"))

    def close(self, n):
        """Rewrites its files in place."""
        found = {file: rows for file, rows in self._files().items() if n in rows["n"].to_pylist()}
        for file, rows in found.items():
            pq.write_table(rows.filter(pc.field("n") != n), file)
            file.with_name(f".{file.name}.crc").unlink(missing_ok=True)
        return found

    def append_as_released(self, frame, batch_id):
        """Killed after the first of its files was moved into place."""
        work = self.folder / "_rollforward" / f"{IDENTITY}-{first_write_id('files', self.folder)}"
        frame.write.parquet(str(work / f"{batch_id}.0123456789ab"))
        (work / f"{batch_id}.0123456789ab.committed").touch()
        first = min(work.glob("*/*.parquet"))
        first.rename(self.folder / first.name)


class Delta:
    def __init__(self, session, folder):
        self.session, self.path = session, str(folder)

    def append(self, frame, **options):
        frame.withColumn("is_open", F.lit(True)).write.save(self.path, "delta", "append", **options)

    def current(self):
        return numbers(self.session.read.format("delta").load(self.path).where("is_open"))

    def delete(self, n):
        self.session.sql(f"DELETE FROM delta.`{self.path}` WHERE n = {n}")

    def close(self, n):
        self.session.sql(
            f"MERGE INTO delta.`{self.path}` t USING (SELECT {n} n) s ON t.n = s.n "
            "WHEN MATCHED THEN UPDATE SET is_open = false"
        )

    def append_as_released(self, frame, batch_id):
        application = f"rollforward-{IDENTITY}-{first_write_id('delta', self.path)}"
        self.append(frame, txnAppId=application, txnVersion=batch_id)


class Topic:
    """A record's key is `n`, and its value the row as JSON. A later tombstone or "closed" ends the key's records."""

    def __init__(self, servers, name):
        self.config, self.name = KafkaConfig(servers), name
        Admin(self.config).create(name, partitions=1, settings={})

    def append(self, frame, **options):
        records = frame.selectExpr("string(n) key", "to_json(struct(*)) value")
        options["kafka.bootstrap.servers"] = self.config.bootstrap_servers
        records.write.save(format="kafka", topic=self.name, **options)

    def current(self):
        found = []
        for record in (each for chunk in Reader(self.config).read(self.name, 0, start=0) for each in chunk):
            n = int(record.key)
            found = [each for each in found if each != n] if record.value in (None, b"closed") else [*found, n]
        return sorted(found)

    def _send(self, records):
        producer = ck.Producer({"bootstrap.servers": self.config.bootstrap_servers})
        for n, value in records:
            producer.produce(self.name, key=str(n), value=value)
        assert 0 == producer.flush(30)

    def delete(self, n):
        self._send([(n, None)])

    def close(self, n):
        self._send([(n, "closed")])

    def append_as_released(self, frame, batch_id):
        self._send((n, f'{{"n":{n}}}') for n in numbers(frame))
        group = f"rollforward-{IDENTITY}-{first_write_id('kafka', self.name)}"
        GroupOffsets(self.config, group).commit([ck.TopicPartition(self.name, 0, batch_id + 1)])
