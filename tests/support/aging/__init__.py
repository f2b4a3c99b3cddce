"""Makes a pipeline old in minutes. Its state and its results stay as they are.

With four tasks, a year is 151,200 transactions in the batches topic, 4,032 flushes, a week of snapshots, and full tables
in the database. The batches topic is compacted, and the changelog gets the gap that compaction leaves.
The source records that were read have expired.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

from pipelines.driver.batch_log import BatchLogWriter
from pipelines.metastore.deploy import deployed_stages, log_of
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from statestore.kafka.reader import Reader
from statestore.log.batch_log import POSITION, encode
from statestore.snapshots.service import Snapshots
from tests.support.aging.rows import fill_tables
from tests.support.aging.segments import repeat_last_transaction, skip_offsets
from tests.support.aging.snapshots import BATCHES_PER_SNAPSHOT, OFFSETS_PER_BATCH, advanced, write_snapshots
from tests.support.transactions import await_ended
from tests.support.waiting import await_

_SNAPSHOTS_PER_WEEK = 7 * 144


def make_old(stack, settings, registry, name, years=1.0):
    """Age a stopped pipeline whose stateful tasks have all committed. This restarts the broker of `stack`."""
    stages, kafka = deployed_stages(registry.pipeline(name)), settings.kafka_config()
    batches = round(years * _SNAPSHOTS_PER_WEEK) * BATCHES_PER_SNAPSHOT
    last_batches = [_age_stage(stage, settings, batches) for stage in stages]
    _lengthen_logs(stack, stages, batches)
    for stage, (planned, done) in zip(stages, last_batches, strict=True):
        _await_compaction(Reader(kafka), stage)
        # A driver keeps its records at the tail.
        _finish(stage, kafka, planned, done)
        for each in planned.ranges:
            Admin(kafka).trim(each.topic, each.partition, before=each.end)
    fill_tables(registry, name, years)


def _age_stage(stage, settings, batches):
    """Returns the driver's records of the new last batch."""
    kafka, log = settings.kafka_config(), log_of(stage, settings)
    specs, before = stage.task_specs(settings.states), log.driver_log()
    assert before.planned.batch == before.done
    ranges = tuple(replace(each, start=each.end) for each in before.planned.ranges)
    planned = replace(before.planned, batch=before.done + batches, ranges=ranges)
    done = replace(before.finished, batch=planned.batch)

    def age_task(spec):
        commit = replace(log.position(spec.number), batch=before.done, ends={str(r.slot): r.end for r in ranges})
        with closing(Snapshots(settings.snapshot_config())) as snapshots:
            write_snapshots(spec, snapshots.repository(spec, stage.batches_topic_id), commit, batches)
        _commit(kafka, spec, advanced(commit, batches))

    with ThreadPoolExecutor() as threads:
        list(threads.map(age_task, (specs[task] for task in _stateful_tasks(stage))))
    _finish(stage, kafka, planned, done)
    return planned, done


def _stateful_tasks(stage):
    return range(0 if stage.stage.stateless else stage.stage.tasks)


def _finish(stage, kafka, planned, done):
    with closing(BatchLogWriter(stage, kafka, attempts=3)) as writer:
        writer.own()
        writer.plan(planned)
        writer.finish(planned, done)


def _commit(kafka, spec, record):
    with closing(TransactionalProducer(kafka, spec.transactional_id)) as producer:
        producer.init()
        producer.begin()
        producer.produce(spec.batches_topic, key=POSITION, value=encode(record), partition=spec.number)
        producer.flush()
        producer.commit()


def _lengthen_logs(stack, stages, batches):
    data = stack.broker.home / "data"
    for stage in stages:
        await_ended(stack.broker.address, stage.batches_topic, partitions=stage.stage.tasks + 1)
    stack.broker.stop()
    for stage in stages:
        for task in _stateful_tasks(stage):
            repeat_last_transaction(data / f"{stage.batches_topic}-{task}", batches)
            skip_offsets(data / f"{stage.changelog_topic}-{task}", batches * OFFSETS_PER_BATCH)
        repeat_last_transaction(data / f"{stage.batches_topic}-{stage.stage.tasks}", 2 * batches)
    stack.up(components=["kafka"])


def _await_compaction(reader, stage):
    def is_compacted(partition):
        middle = reader.begin_and_end(stage.batches_topic, partition)[1] // 2
        return not any(reader.read(stage.batches_topic, partition, start=middle, end=middle + 10))

    partitions = (*_stateful_tasks(stage), stage.stage.tasks)
    await_("compaction", lambda: all(map(is_compacted, partitions)), 600, every_s=3)
