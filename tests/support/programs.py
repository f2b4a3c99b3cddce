"""A small program for tests of the engine: it counts words, in any mix of Arrow and Spark segments."""

import pyarrow as pa
import pyarrow.compute as pc

from pipelines.engine.program import ArrowSegment, Branch, Program, Routing, SparkSegment
from pipelines.operators.base import gathered
from pipelines.plan.stage import NamedStore, Stage, StageInput, StageOutput

WORDS = pa.schema([("__key", pa.binary())])
COUNTS = pa.schema([("__key", pa.binary()), ("n", pa.int64())])
RESULTS = pa.schema([("__key", pa.binary()), ("__value", pa.binary())])


def words(blocks, reading):
    for records in blocks:
        reading.count(len(records), 0, len(records), records.values.nbytes)
        yield pa.record_batch([records.values], schema=WORDS)


def as_text(batches, _time):
    for rows in batches:
        yield pa.record_batch([rows["__key"], rows["n"].cast(pa.string()).cast(pa.binary())], schema=RESULTS)


class CountWords:
    """Reads its counts with one range scan per word, and notes how many rows it has seen."""

    schema = COUNTS

    def process(self, inputs, context):
        (rows,) = gathered(((0, rows) for _, rows in inputs), [WORDS])
        store, counted = context.store("counts"), pc.value_counts(rows["__key"])
        keys, totals = counted.field(0), counted.field(1).to_pylist()
        stored = pc.binary_join_element_wise(keys, b"/", b"")
        found = store.scan_prefixes(stored)
        assert found["value"].to_pylist() == store.get(stored).drop_null().to_pylist()
        for number, value in zip(found["range"].to_pylist(), found["value"].to_pylist(), strict=True):
            totals[number] += int(value)
        store.put(stored, pa.array([b"%d" % total for total in totals], pa.binary()))
        context.notes["seen"] = context.notes.get("seen", 0) + len(rows)
        yield pa.record_batch([keys, pa.array(totals, pa.int64())], schema=COUNTS)


def word_count(*, spark, inputs=1):
    """Words that begin with x are counted, but have no result."""
    before = (SparkSegment(lambda frame, _: frame.where("length(__key) > 0")),) if spark else ()
    shown = ArrowSegment(
        lambda batches, _: (b.filter(pc.invert(pc.starts_with(b["__key"], "x"))) for b in batches), COUNTS
    )
    if spark:
        shown = SparkSegment(lambda frame, _: frame.where("NOT startswith(string(__key), 'x')"))
    branches = tuple(Branch((number,), words, WORDS, before) for number in range(inputs))
    return Program(branches, Routing.KEY, (CountWords(), shown, ArrowSegment(as_text, RESULTS)))


def word_stage(topics, output, tasks=2, name="q"):
    inputs = tuple(map(StageInput, topics))
    return Stage(name, name, "test", {}, inputs, StageOutput(output), tasks, stores=(NamedStore("counts"),))
