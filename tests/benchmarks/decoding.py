"""CPU time per decoded record, in one process: `python -m tests.benchmarks.decoding`."""

import json
import random
import time
from dataclasses import replace

import pyarrow as pa

from pipelines.formats import schemas
from pipelines.formats.decode import decoder
from pipelines.formats.encode import ValueEncoder
from pipelines.formats.records import GivenRecords
from pipelines.formats.registry import value_codec
from pipelines.formats.value_decoder import BlockValues
from pipelines.plan import Column, Source

BLOCK, ROUNDS = 20_000, 5
KEY = Column("K", "k", "string", key=True)
EVENT = {
    "id": "bigint",
    "customer": "string",
    "amount": "decimal(12,2)",
    "score": "double",
    "geo": "struct<`COUNTRY`:string,`CITY`:string>",
    "tags": "array<string>",
    "note": "string",
}
FLAT = {"auction": "bigint", "bidder": "bigint", "price": "bigint"}


def event(dice):
    fields = {
        "id": dice.randrange(10**9),
        "customer": f"c-{dice.randrange(10**5)}",
        "amount": dice.randrange(10**5) / 100,
        "score": round(dice.random(), 6),
        "geo": {"country": dice.choice(["DE", "US", "BR"]), "city": dice.choice(["Köln", "Austin", "São Paulo"])},
        "tags": dice.sample(["new", "promo", "web", "app"], dice.randrange(4)),
        "trace": f"{dice.getrandbits(64):016x}",
    }
    return fields | ({"note": 'leave at "door"\n'} if dice.random() < 0.4 else {})


def source_of(form, types):
    return Source("S", "s", form, (KEY, *(Column(name.upper(), name, type_) for name, type_ in types.items())))


def measure(label, source, values, **options):
    numbers = pa.array(range(len(values)), pa.int64())
    keys = pa.array([b"key-%d" % at for at in range(len(values))])
    block = GivenRecords(0, keys, pa.array(values), numbers, numbers)
    decode, times = decoder(source, (), lambda *_: None, **options), []
    for _ in range(ROUNDS + 1):
        began = time.process_time()
        (rows,) = decode([block])
        times.append((time.process_time() - began) / len(values) * 1e6)
    assert rows["__error"].null_count == len(values), rows["__error"].drop_null()[0]
    size = sum(map(len, values)) / len(values)
    print(f"{label:32} {size:4.0f} bytes {sorted(times[1:])[ROUNDS // 2]:6.2f} µs   first block {times[0]:.2f} µs")


def main():
    dice = random.Random(1)
    events = [event(dice) for _ in range(BLOCK)]
    flat = [{name: dice.randrange(10**5) for name in FLAT} for _ in range(BLOCK)]
    texts = [[json.dumps(each, separators=(",", ":")).encode() for each in some] for some in (events, flat)]
    measure("JSON events", source_of("json", EVENT), texts[0])
    measure("JSON, flat integers", source_of("json", FLAT), texts[1])
    measure("JSON events, two columns used", source_of("json", EVENT), texts[0], used={"CUSTOMER", "AMOUNT"})
    declared = source_of("json", EVENT | {"trace": "string"})
    columns, _ = BlockValues(declared).decode(pa.array(texts[0]))
    with schemas.using(schemas.MemorySchemas()):
        for form in ("json", "json_sr", "avro", "protobuf"):
            encoder = ValueEncoder(value_codec(replace(declared, value_format=form)))
            encoder.encode(columns)
            began = time.process_time()
            values = encoder.encode(columns)
            print(f"{form.upper() + ' events, encoding':43} {(time.process_time() - began) / BLOCK * 1e6:6.2f} µs")
            if form != "json":
                measure(f"{form.upper()} events", source_of(form, EVENT), values.to_pylist())


if __name__ == "__main__":
    main()
