"""The samples as records of the topic `t`, and a way to read records as a deployed statement would."""

import json
import random
from base64 import b64decode
from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from pipelines.config.settings import Settings
from pipelines.formats import schemas
from pipelines.formats.registry import key_codec, value_codec
from pipelines.formats.value_decoder import BlockDecoder
from pipelines.metastore.source_schemas import schema_warnings
from pipelines.sql import parse_pipeline
from pipelines.sql.planner.inference import Surroundings, with_inferred_columns
from statestore.kafka.schema_registry import Schema
from tests.support.formats.samples import damaged, decoded

SAMPLES = json.loads(Path(__file__).with_name("samples.json").read_text())
EVENTS = Path(__file__).with_name("events.proto").read_text()
SECOND_MESSAGE = b"\x02\x02"


def header(kind, schema, subject="t-value"):
    text = schema if isinstance(schema, str) else json.dumps(schema)
    return b"\0" + schemas.current().register(subject, Schema(kind, text)).to_bytes(4, "big")


def avro(name, subject="t-value"):
    sample = SAMPLES[f"{name}.avro"]
    return [header("AVRO", sample["schema"], subject) + b64decode(each) for each in sample["records"]]


def orders(subject="t-value", text=EVENTS):
    start = header("PROTOBUF", text, subject) + SECOND_MESSAGE
    return [start + b64decode(each) for each in SAMPLES["order.protobuf"]["records"]]


def script(form, columns="", more="", topic="t"):
    listed = f"({columns})" if columns else ""
    return (
        f"CREATE STREAM s {listed} WITH (kafka_topic='{topic}', format='{form}'{more});\n"
        f"CREATE STREAM o WITH (kafka_topic='{topic}-copy') AS SELECT * FROM s;"
    )


def source(form, columns="", more="", *, values=(), **around):
    """The source as it is deployed while the topic holds these values."""
    known = Surroundings(lambda _: [(None, each) for each in values], **around)
    return parse_pipeline(with_inferred_columns(script(form, columns, more), known), pipeline="p").sources[0]


def types(found):
    return {column.name: column.type.replace("`", "") for column in found.columns}


def warnings(form, columns="", more=""):
    return schema_warnings(script(form, columns, more), [source(form, columns, more)], Settings(bootstrap_servers=""))


def read(found, raws, *, key=False, compiled=False, edition=None):
    """Each record as a row by column name, or as its reason.

    The two decoders must agree on the records and on damaged copies. With `compiled`, none is left to the row decoder.
    """
    found = found if edition is None else replace(found, edition=edition)
    codec, dice = (key_codec if key else value_codec)(found), random.Random(1)
    many = [*raws * 20, *(damaged(dice, raw) for raw in dice.choices(raws, k=150))]
    for raw, alone, together in zip(many, decoded(codec, many, alone=True), decoded(codec, many), strict=True):
        assert alone == together, raw
    if compiled:
        assert [] == codec.read_block(pa.array(raws * 20))[1].tolist()
    columns, reasons = BlockDecoder(codec).decode(pa.array(raws))
    rows = pa.table(columns, [column.name for column in codec.layout.columns]).to_pylist()
    return [reason or row for row, reason in zip(rows, reasons.to_pylist(), strict=True)]
