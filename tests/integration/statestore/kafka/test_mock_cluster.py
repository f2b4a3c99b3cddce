"""Responses that a single healthy broker never gives: leader changes, corrupt batches and unusual header names."""

import confluent_kafka as ck
import pytest

from statestore.errors import DataCorrupted
from statestore.kafka.admin import Admin
from statestore.kafka.blocks import BlockReader
from statestore.kafka.reader import Reader
from tests.support.mock_kafka import LIST_OFFSETS, LZ4, MockKafka, record_batch


@pytest.fixture
def mock():
    return MockKafka()


def by_records(config, end):
    return [record.value for chunk in Reader(config).read("t", 0, start=0, end=end) for record in chunk]


def by_blocks(config, end):
    blocks = BlockReader(config).read_once("t", 0, start=0, end=end)
    return [value for block in blocks for value in block.values.to_pylist()]


@pytest.mark.parametrize(
    "name", ["OFFSET_NOT_AVAILABLE", "KAFKA_STORAGE_ERROR", "REPLICA_NOT_AVAILABLE", "UNKNOWN_TOPIC_OR_PART"]
)
def test_a_request_is_retried_at_the_new_leader(mock, name):
    mock.append(record_batch(b"a"))
    mock.fail_next(LIST_OFFSETS, getattr(ck.KafkaError, name))
    assert Admin(mock.config).stable_ends("t", partitions=1) == {0: 1}


@pytest.mark.parametrize("read", [by_records, by_blocks])
@pytest.mark.parametrize(
    "batch",
    [record_batch(b'{"n":100}').replace(b"100", b"900"), record_batch(b"plain", compression=LZ4)],
    ids=["crc", "compression"],
)
def test_a_damaged_batch_is_neither_delivered_nor_skipped(mock, read, batch):
    for each in (record_batch(b"before"), batch, record_batch(b"after")):
        mock.append(each)
    assert read(mock.config, 1) == [b"before"]
    with pytest.raises(DataCorrupted, match="damaged record batch") as raised:
        read(mock.config, 3)
    assert raised.value.fields["offset"] == 1


def test_a_header_name_need_not_be_utf_8(mock):
    for name in (b"plain", b"\xffx", None):
        mock.append(record_batch(b"a", header_name=name))
    found = [record.headers for chunk in Reader(mock.config).read("t", 0, start=0) for record in chunk]
    assert found == [(("plain", b"v"),), (("\ufffdx", b"v"),), ()]
