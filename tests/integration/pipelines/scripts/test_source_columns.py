"""The columns of Spark's Kafka source, made from a broker's records."""

import confluent_kafka as ck
import pyarrow as pa

from pipelines.engine.batch_input import uncounted, without_records
from pipelines.engine.program import ReadContext
from pipelines.operators.base import BatchTime
from pipelines.scripts.compiler.kafka_columns import SourceColumns
from statestore.kafka.admin import Admin
from statestore.kafka.blocks import BlockReader
from tests.support.topic_settings import configure


def test_each_record_has_the_timestamp_type_that_its_topic_had(settings, kafka, unique):
    config = settings.kafka_config()
    Admin(config).create(unique, partitions=1, settings={})
    producer = ck.Producer({"bootstrap.servers": kafka})
    expected = []

    def is_stamped_by_broker():
        producer.produce(
            unique, b"x", timestamp=1, on_delivery=lambda _, sent: expected.append(sent.timestamp()[1] > 1)
        )
        assert 0 == producer.flush(60)
        return expected[-1]

    assert [False, False] == [is_stamped_by_broker(), is_stamped_by_broker()]
    configure(Admin(config), unique, {"message.timestamp.type": "LogAppendTime"})
    assert is_stamped_by_broker()
    blocks = BlockReader(config).read(unique, 0, start=0, end=len(expected) - 1)
    decode = SourceColumns(("timestampType",), pa.schema({"type": pa.int32()}))
    rows = decode(without_records(blocks, {(0, 0)}, uncounted), ReadContext(unique, uncounted, BatchTime()))
    assert list(map(int, expected[1:-1])) == pa.Table.from_batches(rows)["type"].to_pylist()
