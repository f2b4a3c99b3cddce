"""Writes the rows of a file to a topic in one transaction, and declares a stream that reads them."""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable
from dataclasses import replace

from pipelines.formats import kafka as kafka_format
from pipelines.formats.row_decoder import fitted
from pipelines.loading.files import DataFile, column_named
from pipelines.settings import Settings
from pipelines.sql.names import NAME, RESERVED
from pipelines.sql.types import SqlType
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin
from statestore.kafka.producer import ABORT_S, TransactionalProducer
from statestore.log.changelog_topic import EVENT_TIMES

Records = list[tuple[bytes | None, bytes]]
_KEY_KINDS = ("string", "int", "bigint", "double")
_REPORT_ROWS = 50_000
# A broker's default `transaction.max.timeout.ms`.
_TRANSACTION_MS_MAX = 900_000


def records_of(file: DataFile, key: str | None, declared: SqlType | None = None) -> Records:
    """Keys in the KAFKA format and values in JSON. `declared` is the type that keys are read as. Raises `InvalidInput`."""
    if key is None:
        return [(None, value) for _, value in file.rows()]
    kind = declared or _key_column(file, key)[1]
    records: Records = []
    for row, value in file.rows():
        given = next((each for name, each in row.items() if name.upper() == key.upper()), None)
        try:
            records.append((None if given is None else kafka_format.encode(fitted(given, kind), kind.kind), value))
        except (ValueError, ArithmeticError) as error:
            raise InvalidInput(f"a key is not a {kind.sql}", column=key, row=len(records) + 1, reason=error) from None
    if records and all(each is None for each, _ in records):
        raise InvalidInput("no row has a value in the key column", column=key, hint="add the column to the file")
    return records


def _key_column(file: DataFile, key: str) -> tuple[str, SqlType]:
    columns = file.columns()
    name = column_named(key, list(columns))
    if columns[name].kind not in _KEY_KINDS:
        hint = "use a column of text, integers or doubles; in a CSV file, --text makes a column text"
        raise InvalidInput("column cannot be the key", column=name, type=columns[name].sql, hint=hint)
    return name, columns[name]


def create_stream(file: DataFile, topic: str, key: str | None) -> str:
    """The statement that reads what `load` writes. Raises `InvalidInput`."""
    keyed = None if key is None else _key_column(file, key)[0]
    columns = [f"  {_name(name)} {_type(kind)}{' KEY' * (name == keyed)}" for name, kind in file.columns().items()]
    if not columns:
        raise InvalidInput("file has no columns")
    name, listed = _name(re.sub(r"\W", "_", topic)), ",\n".join(columns)
    return f"CREATE STREAM {name} (\n{listed}\n) WITH (kafka_topic = '{topic}', value_format = 'json');"


def _name(name: str) -> str:
    if "`" in name or "${" in name or not name.isprintable():
        raise InvalidInput("SQL cannot name this column", column=name, hint="rename it in the file")
    return name if NAME.fullmatch(name) and name.upper() not in RESERVED else f"`{name}`"


def _type(kind: SqlType) -> str:
    inner = [_type(each) for each in kind.inner]
    if kind.kind == "struct":
        inner = [f"{_name(name)} {each}" for name, each in zip(kind.names, inner, strict=True)]
    return f"{kind.kind.upper()}<{', '.join(inner)}>" if kind.is_nested else kind.sql


def load(records: Records, topic: str, settings: Settings, *, partitions: int, sent: Callable[[int], None]) -> bool:
    """Write all records or none. Creates the topic with `partitions` if it is missing, and returns whether it was."""
    kafka = settings.kafka_config()
    admin = Admin(kafka)
    is_new = not admin.describe([topic])
    if is_new:
        admin.create(topic, partitions=partitions, settings=EVENT_TIMES, replication=settings.replication_factor)
    # Readers wait this long if the process is killed, so it grows with the file: a millisecond per record.
    timeout_ms = max(kafka.transaction_timeout_ms, min(_TRANSACTION_MS_MAX, 60_000 + len(records)))
    producer = TransactionalProducer(
        replace(kafka, transaction_timeout_ms=timeout_ms), f"rollforward-insert-{uuid.uuid4()}"
    )
    try:
        producer.init()
        producer.begin()
        for start in range(0, len(records), _REPORT_ROWS):
            for key, value in records[start : start + _REPORT_ROWS]:
                producer.produce(topic, key=key, value=value)
            producer.flush()
            sent(min(len(records), start + _REPORT_ROWS))
        producer.commit()
    finally:
        producer.close(abort_within_s=ABORT_S)
    return is_new
