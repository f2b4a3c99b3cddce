"""A script's definition lists the topics that its queries no longer read."""

import json
from dataclasses import asdict

import pytest

from pipelines.metastore.jobs import decide_job
from pipelines.metastore.statement import Job, add_query, deploy_job
from pipelines.metastore.validate import PIPELINE
from pipelines.plan.stage import SCRIPT, Stage, StageInput, StageOutput
from pipelines.plan.subscriptions import Subscriptions
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.testing.definitions import EveryTopic, Memory


class Pipeline:
    def __init__(self):
        self.memory, self.kafka, self.code = Memory(), EveryTopic(), 0

    def decide(self, statement):
        self.memory.apply(decide_job(statement, statement.job, self.memory, self.kafka).changes)
        script = Script.from_json(self.memory.get(PIPELINE, "p")["script"])
        return [topic for topic, _, _ in script.removed_topics.get("q", ())]

    def deploy(self, *records, stages=()):
        self.code += 1
        script = Script("job.py", str(self.code), queries=records)
        return self.decide(deploy_job("p", Job(script.to_json(), stages), replaces=self.code > 1))

    def report(self, query, stages=()):
        script = Script("job.py", str(self.code)).to_json() | {"queries": [json.loads(json.dumps(query))]}
        return self.decide(add_query("p", Job(script, stages)))


def query(topics, sink="parquet one", **fields):
    sources = (("subscribe", ", ".join(topics)),)
    return QueryRecord("q", SPARK, "", "", sink, "", "", topics=tuple(topics), sources=sources, **fields)


@pytest.fixture
def pipeline():
    return Pipeline()


def test_a_topic_is_listed_until_it_is_read_again(pipeline):
    assert [] == pipeline.deploy(query("ab"))
    assert ["a"] == pipeline.deploy(query("bc")) == pipeline.deploy(query("cb", "parquet two"))
    assert ["b"] == pipeline.deploy(query("ac"))
    assert [] == pipeline.deploy(query("abc"))


def test_a_recreated_topic_does_not_bring_the_records_back(pipeline):
    pipeline.deploy(query("ab"))
    pipeline.deploy(query("b"))
    pipeline.kafka.topic_id = str.upper
    assert ["a"] == pipeline.deploy(query("ab")) == pipeline.deploy(query("ab"))


def test_a_fresh_start_ends_the_list_only_with_another_sink(pipeline):
    pipeline.deploy(query("ab"))
    assert ["a"] == pipeline.deploy(query("b", fresh_at_ms=1))
    assert [] == pipeline.deploy(query("c", "parquet two", fresh_at_ms=2))


def test_the_driver_finds_it_for_a_query_on_spark_that_deploy_does_not_see(pipeline):
    pipeline.deploy(query("ab"))
    assert [] == pipeline.deploy()
    assert ["a"] == pipeline.report({"name": "q", "sources": [["subscribe", "b"]]}) == pipeline.deploy()


def test_a_query_on_the_engine_may_come_back_without_a_topic(pipeline):
    def stage(numbers):
        inputs = tuple(map(StageInput, numbers.topics))
        return Stage("q", "q", SCRIPT, numbers.to_definition(), inputs, StageOutput("out"), 1)

    first = Subscriptions.first(["ab"])
    pipeline.deploy(query("ab", stages=("q",)), stages=(stage(first),))
    assert [] == pipeline.deploy()
    again = stage(first.changed_to(["b"], str))
    assert ["a"] == pipeline.report(asdict(query("b", stages=("q",))), (again,)) == pipeline.deploy()
