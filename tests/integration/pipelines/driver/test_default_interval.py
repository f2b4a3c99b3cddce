"""With the default interval, batches follow each other within a tenth of a second. Readers and counts must keep up."""

import json
import threading
from collections import Counter

import confluent_kafka as ck

from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.projection import Projection
from pipelines.reads.result_table import TableRead, find_table
from statestore.kafka.reader import Reader
from statestore.log.batch_log import BatchesLog
from tests.support.feed import create_topic
from tests.support.pipeline import PipelineUnderTest
from tests.support.waiting import await_

SQL = """
CREATE STREAM sales (shop INT) WITH (kafka_topic = '{topic}', value_format = 'json');
CREATE TABLE totals AS SELECT shop, COUNT(*) AS n FROM sales GROUP BY shop;
"""
SHOPS = 20


def test_a_table_read_and_the_totals_are_exact_under_steady_input(settings, kafka, unique, monkeypatch):
    create_topic(kafka, unique, partitions=1)
    pipeline = PipelineUnderTest(settings, unique, SQL.format(topic=unique))
    producer, stopped, sent = ck.Producer({"bootstrap.servers": kafka}), threading.Event(), []

    def feed():
        while not stopped.wait(0.005):
            producer.produce(unique, json.dumps({"shop": len(sent) % SHOPS}))
            sent.append(None)

    feeder, read_log = threading.Thread(target=feed), BatchesLog.driver_log
    (deployed,) = deployed_stages(pipeline.registry.pipeline(unique))
    log = BatchesLog(Reader(settings.kafka_config()), deployed.batches_topic, tasks=deployed.stage.tasks)

    def slowly(self, **options):
        found = read_log(self, **options)
        await_("two more batches", lambda: read_log(log).done > found.done + 1, 60, tail=pipeline.tail)
        return found

    feeder.start()
    try:
        pipeline.start()
        pipeline.await_("some batches", lambda: pipeline.batches() > 2)
        monkeypatch.setattr(BatchesLog, "driver_log", slowly)
        with Projection(pipeline.registry.engine, settings.service).snapshot() as definitions:
            table = find_table(pipeline.registry.pipeline(unique), definitions, "totals")
        read = TableRead(table, settings.kafka_config(), timeout_s=60)
        stopped.set()
        feeder.join()
        assert producer.flush(60) == 0
        pipeline.await_("the end of the input", pipeline.caught_up(len(sent)))
        assert pipeline.stop() == 0
        rows = pipeline.registry.batches(pipeline=unique)
    finally:
        stopped.set()
        pipeline.close()
    counts = {row["SHOP"]: row["N"] for batch in read.batches() for row in batch.to_pylist()}
    assert counts and counts == Counter(number % SHOPS for number in range(sum(counts.values())))
    assert sum(row.records for row in rows) == len(sent)
    assert sum(row.batches for row in rows) == rows[-1].batch + 1 == read_log(log).done + 1
