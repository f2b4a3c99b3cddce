"""Runs a script's query over a topic of words, in the test's process."""

import json
from dataclasses import replace

import pytest

from pipelines.config.names import dead_letter_topic
from pipelines.config.secrets import Secrets
from pipelines.script_runtime.queries.launcher import ScriptSpark
from pipelines.spark.script_session import job_session
from pipelines.tables.writer import Writer
from tests.support.chains import ChainWorld
from tests.support.pyspark_jobs.oracle import compiled, kafka_orders
from tests.support.service import UP, Service


class World(ChainWorld):
    """Its query gets `words`, and writes one value for each."""

    def __init__(self, settings, name, monkeypatch, spark):
        super().__init__(settings, name, monkeypatch)
        self.service = Service(settings.home)
        session = job_session(spark)
        self.services = replace(
            self.services,
            spark=ScriptSpark(lambda: session),
            masked=Secrets().masked,
            is_first_revision=True,
        )
        records = kafka_orders(spark, raw=True, subscribe=self.sources[0])
        self.words = records.selectExpr("string(value) AS word", "timestamp")

    def start(self, frame, mode="update"):
        self.deploy(compiled(frame.toDF("value"), Writer("kafka", {"topic": self.output}, mode), name=self.name).stages)

    def run_on(self, text, mode=UP):
        self.service.set(mode)
        self.send(text)
        self.run()

    def outcome(self):
        """The written words and those of the dead letters, each as sorted text."""
        letters = [each.value.decode() for each in self.records(dead_letter_topic(self.name))]
        letters = [json.loads(each)["word"] if each.startswith("{") else each for each in letters]
        return " ".join(sorted(each.value.decode() for each in self.records())), " ".join(sorted(letters))


@pytest.fixture
def world(settings, unique, monkeypatch, script_spark):
    made = World(settings, unique, monkeypatch, script_spark)
    yield made
    made.close()
