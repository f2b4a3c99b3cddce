"""Offsets without records, as compaction and aborted transactions leave them, are passed in large batches."""

import confluent_kafka as ck

from pipelines.sources.batch_sizer import BatchLimits, BatchSizer
from pipelines.sources.offset_tracker import OffsetTracker
from pipelines.sources.topic import SourceTopic
from statestore.config import KafkaConfig
from statestore.log.batch_log import Planned, count_offsets
from tests.support.feed import create_topic

SQL = """
CREATE STREAM prices (n BIGINT) WITH (kafka_topic='{topic}', value_format='json');
CREATE STREAM copied AS SELECT n FROM prices EMIT CHANGES;
"""


def test_a_few_records_over_many_offsets_take_few_batches(kafka, unique):
    create_topic(kafka, unique, partitions=1)
    producer = ck.Producer(
        {"bootstrap.servers": kafka, "transactional.id": unique, "queue.buffering.max.messages": 400_000}
    )
    producer.init_transactions(60)
    commit, abort = producer.commit_transaction, producer.abort_transaction
    for count, end in ((1, commit), (300_000, abort), (50, commit)):
        producer.begin_transaction()
        for _ in range(count):
            producer.produce(unique, b'{"n":1}')
        producer.flush(60)
        end(60)
    topic = SourceTopic(unique, KafkaConfig(kafka), accept_loss=False)
    topic.refresh_metadata()
    sizer = BatchSizer(BatchLimits(4_000_000, 512 * 2**20, 1.0))
    offset_tracker = OffsetTracker(topic, sizer)
    offset_tracker.track_partitions(topic.begins(), first=True)
    batches = []
    while (ranges := offset_tracker.next(topic.stable_ends())) is not None and len(batches) < 20:
        values = sum(len(block) for part in topic.parts(ranges) for block in part.records())
        sizer.record_batch(offsets=count_offsets(ranges), values=values, read_bytes=7 * values, seconds=0.1)
        offset_tracker.advance_to(Planned(len(batches), "h", ranges))
        batches.append(values)
    assert 51 == sum(batches)
    assert len(batches) <= 5, batches
