"""A TIMESTAMP in microseconds or nanoseconds is a dead letter unless a schema states its unit."""

import json
from dataclasses import replace

import pyarrow as pa
import pytest

from pipelines.formats.decode import decoder
from pipelines.formats.records import GivenRecords
from tests.support.flows import FlowRun, message
from tests.support.formats.connectors.records import header, source
from tests.unit.pipelines.formats.test_connector_topics import messages, record, written

pytestmark = pytest.mark.usefixtures("compiled_blocks", "memory_schemas")
MILLIS, MICROS, NANOS = 1709634030123, 1709634030123456, 1709634030123456789
PROTO = 'syntax = "proto3"; message M { int64 t = 1; }'
PLAIN = {
    "json": lambda *times: [json.dumps({"t": each}).encode() for each in times],
    "delimited": lambda *times: [str(each).encode() for each in times],
    "avro": lambda *times: written(record(t="long"), *({"t": each} for each in times)),
    "protobuf": lambda *times: messages(PROTO, *({"t": each} for each in times)),
    "json_sr": lambda *times: [
        header("JSON", {"properties": {"t": {"type": "integer"}}}) + raw for raw in PLAIN["json"](*times)
    ],
}


def decoded(found, values, keys=None):
    """Each record's column T, or the reason why it is bad."""
    count = len(values)
    keys, values = pa.array(keys or [None] * count, pa.binary()), pa.array(values, pa.binary())
    records = GivenRecords(0, keys, values, pa.arange(0, count), pa.arange(0, count))
    (rows,) = decoder(found, (), lambda *_: None, used=["T"])([records])
    return [row["__error"] or row["T"] for row in rows.to_pylist()]


@pytest.mark.parametrize("copies", [1, 20], ids=["row-decoder", "block-decoder"])
@pytest.mark.parametrize("form", PLAIN)
def test_a_plain_number_in_a_finer_unit_is_a_dead_letter(form, copies):
    raws = PLAIN[form](MILLIS, MICROS, NANOS, -MICROS) * copies
    good, *bad = decoded(source(form, "t TIMESTAMP"), raws)[-4:]
    assert good == MILLIS
    for reason, number in zip(bad, (MICROS, NANOS, -MICROS), strict=True):
        assert reason.startswith(f"value does not fit the columns: T: {number} is out of range")
        assert "time.precision.mode" in reason


def test_extreme_times_in_milliseconds_are_kept():
    times = [0, -62135596800000, 253402300799999 + 12 * 3_600_000, 9223372036825200000, 2**63 - 1, -(2**63), None]
    assert times == decoded(source("json", "t TIMESTAMP"), PLAIN["json"](*times))


def test_a_far_time_is_kept_if_its_unit_is_stated():
    far = 568_971_820_800_000
    assert [far] == decoded(source("json", "t TIMESTAMP"), PLAIN["json"]("+20000-01-01T00:00:00Z"))
    millis = written(record(t={"type": "long", "logicalType": "timestamp-millis"}), {"t": far})
    micros = written(record(t={"type": "long", "connect.name": "io.debezium.time.MicroTimestamp"}), {"t": 1000 * far})
    assert [far, far] == decoded(source("avro", "t TIMESTAMP"), millis + micros)


@pytest.mark.parametrize(
    ("type_", "nest", "name"),
    [
        ("STRUCT<z TIMESTAMP, made TIMESTAMP>", lambda t: {"z": "2024-03-05T10:20:30Z", "made": t}, "T: MADE"),
        ("ARRAY<STRUCT<made TIMESTAMP>>", lambda t: [{"made": 1}, None, {"made": t}], "T: MADE"),
        ("MAP<STRING, ARRAY<TIMESTAMP>>", lambda t: {"a": None, "b": [1, t]}, "T"),
    ],
    ids=["struct", "array", "map"],
)
def test_nested_timestamps_are_checked(type_, nest, name):
    found = decoded(source("json", f"t {type_}"), PLAIN["json"](None, nest(MILLIS), nest(MICROS), nest(None)))
    assert [False, False, True, False] == [isinstance(each, str) for each in found]
    assert f"columns: {name}: {MICROS} " in found[2]


def test_a_key_is_checked():
    good, bad = decoded(source("json", "t TIMESTAMP KEY, n INT"), [b"{}"] * 2, PLAIN["delimited"](MILLIS, MICROS))
    assert good == MILLIS and bad.startswith(f"key does not fit column T: {MICROS} ")


def test_edition_0_reads_any_number_as_milliseconds():
    assert [MICROS] == decoded(replace(source("json", "t TIMESTAMP"), edition=0), PLAIN["json"](MICROS))


@pytest.mark.parametrize(
    ("select", "results", "letters"),
    [
        ("k, t FROM e", 1, 1),
        ("k, n FROM e", 2, 0),
        ("l.k, r.t FROM e l JOIN e r WITHIN 1 SECOND ON l.k = r.k", 1, 1),
    ],
)
def test_only_a_query_that_reads_the_column_rejects_the_record(select, results, letters):
    events = "CREATE STREAM e (k STRING KEY, t TIMESTAMP, n INT) WITH (kafka_topic='e', format='json');"
    run = FlowRun(f"CREATE STREAM o AS SELECT {select};", sources=events)
    run.run([message("e", "p", 1, t=MILLIS, n=1), message("e", "q", 2, t=MICROS, n=2)])
    assert (results, [1] * letters) == (len(run.results), [each["offset"] for each in run.letters])
