"""The code of the script workload. A row is a key and a JSON object."""

import json
from dataclasses import dataclass

import pyarrow as pa

from pipelines.operators.event_time import Watermarks, evict, timed_keys
from statestore.columnar.headers import from_pairs
from tests.support.simulation.scheduler import SCHEDULER

ROWS = pa.schema([("__key", pa.binary()), ("__value", pa.binary())])
NEWEST = "max_event_time_0"
WATERMARKS = Watermarks(0)


def _binary(values):
    return pa.array(values, pa.binary())


def _rows_of(inputs):
    return [json.loads(value) for _, rows in inputs for value in rows["__value"].to_pylist()]


def _batch_of(rows):
    """The rows get their numbers as keys, so that a next stage shuffles them again."""
    keys = _binary([b"%d" % row["number"] for row in rows])
    return pa.record_batch([keys, _binary(list(map(json.dumps, rows)))], schema=ROWS)


def decode(blocks, reading):
    for records in blocks:
        values = records.values.to_pylist()
        if any(b"poison" in value for value in values):
            raise ValueError("poison")
        reading.count(len(values), 0, len(values), sum(map(len, values)))
        yield pa.record_batch([records.keys, records.values], schema=ROWS)


def address(batches, _time):
    """Have each row name its topic, and repeat its key in a header."""
    for rows in batches:
        headers = from_pairs([[("key", key)] for key in rows["__key"].to_pylist()])
        yield rows.append_column("__topic", pa.repeat("out", len(rows))).append_column("__headers", headers)


@dataclass(frozen=True)
class Count:
    """Adds to each row how many its key has had. A row that `clears` deletes the count.

    Every attempt also writes and deletes random entries, which must not reach the store unless it commits.
    """

    version: int
    schema = ROWS

    def process(self, inputs, context):
        if not (rows := _rows_of(inputs)):
            return
        store, keys, random = context.store("counts"), sorted({row["key"] for row in rows}), SCHEDULER.random
        counts = {key: int(value or 0) for key, value in zip(keys, store.get(_binary(keys)).to_pylist(), strict=True)}
        for row in rows:
            row |= {"count": counts[row["key"]] + 1, "version": self.version}
            counts[row["key"]] = 0 if row["clears"] else row["count"]
            context.notes[NEWEST] = max(context.notes.get(NEWEST, 0), row["time"])
        store.put(_binary(keys), _binary([b"%d" % counts[key] if counts[key] else None for key in keys]))
        noise = random.choice([None, random.randbytes(2), random.randbytes(2)])
        context.store("noise").put(_binary([random.choice(keys) + random.choice("ab")]), _binary([noise]))
        yield _batch_of(rows)


@dataclass(frozen=True)
class Expire:
    """Drops late rows, passes the others on, and repeats each as `expired` once the watermark has passed it.

    `routing` is the field by which rows reach it.
    """

    routing: str
    evicted_max: int
    schema = ROWS

    def process(self, inputs, context):
        store, given = context.store("waiting"), _rows_of(inputs)
        rows = [row for row in given if row["time"] * 1000 > WATERMARKS.late_us(context)]
        context.late += len(given) - len(rows)
        waiting = [row for row in rows if row["time"] * 1000 > WATERMARKS.evict_us(context)]
        expired = [row["number"] for row in rows if row not in waiting]
        expired += map(int, evict(store, WATERMARKS, context, self.evicted_max)[1].to_pylist())
        if waiting:
            times = pa.array([row["time"] * 1000 for row in waiting], pa.int64())
            keys = _binary([f"{row[self.routing]}{row['number']:04}" for row in waiting])
            store.put(timed_keys(times, keys), _binary([b"%d" % row["number"] for row in waiting]))
        if rows or expired:
            yield _batch_of([*rows, *({"number": number, "count": "expired"} for number in expired)])
