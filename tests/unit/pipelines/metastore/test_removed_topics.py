"""A script's definition lists the topics that its queries no longer read."""

import json
import uuid
from dataclasses import asdict

import pytest

from ops.undo.plan import Request, RewindPlan
from pipelines.metastore.command import PIPELINE
from pipelines.metastore.decide import decide
from pipelines.metastore.statement import BEGIN, END, PLAN, Job, RewindStep, add_query, deploy_job, rewind_step
from pipelines.plan.stage import SCRIPT, Stage, StageInput, StageOutput
from pipelines.plan.subscriptions import Subscriptions
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.testing.definitions import EveryTopic, Memory
from pipelines.undo.query_plan import QueryPlan
from pipelines.undo.sink_plan import Effect, SinkPlan
from statestore.snapshots.points import STOP, RestorePoint


class Pipeline:
    def __init__(self):
        self.memory, self.kafka, self.code = Memory(), EveryTopic(), 0

    def decide(self, statement):
        self.memory.apply(decide(statement, self.memory, self.kafka).changes)
        script = Script.from_json(self.memory.get(PIPELINE, "p")["script"])
        return [topic for topic, _, _ in script.removed_topics.get("q", ())]

    def deploy(self, *records, stages=()):
        self.code += 1
        script = Script("job.py", str(self.code), queries=records)
        return self.decide(deploy_job("p", Job(script.to_json(), stages), replaces=self.code > 1))

    def report(self, query, stages=()):
        script = Script("job.py", str(self.code)).to_json() | {"queries": [json.loads(json.dumps(query))]}
        return self.decide(add_query("p", Job(script, stages)))

    def rewind(self, revision, at_ms=2**60, restored=("q",)):
        """End a rewind to a point of this revision, which has restored the sinks of these queries."""
        point = RestorePoint("q", at_ms, 0, revision, STOP)
        queries = (QueryPlan(point, SinkPlan(Effect.REMOVED, "", ""), 0),)
        plan = RewindPlan("id", "p", Request(at_ms), queries, removed=dict.fromkeys(restored, "")).to_json()
        name = uuid.uuid4().hex
        for action in (BEGIN, PLAN, END):
            topics = self.decide(rewind_step("p", RewindStep(action, name, name, revision=self.code, plan=plan)))
        return topics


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


def test_a_topic_is_listed_until_a_rewind_has_removed_all_its_rows(pipeline):
    for topics in ("a", "ab", "abc", "a", "ab"):
        pipeline.deploy(query(topics))
    assert ["c", "b"] == pipeline.deploy(query("a")) == pipeline.rewind(4) == pipeline.rewind(3)
    assert ["c", "b"] == pipeline.rewind(1, restored=()) == pipeline.rewind(0)
    assert ["b"] == pipeline.rewind(2)
    assert [] == pipeline.rewind(1)
    pipeline.deploy(query("ab"))
    assert ["b"] == pipeline.deploy(query("a")) == pipeline.rewind(7)
    assert [] == pipeline.rewind(6)
    pipeline.deploy(query("ad"))
    assert ["d"] == pipeline.deploy(query("a"))
    assert [] == pipeline.rewind(0, at_ms=1)


def test_a_topic_that_came_back_keeps_its_first_rows_through_a_rewind(pipeline):
    for topics in ("ab", "a", "ab"):
        pipeline.deploy(query(topics))
    assert ["b"] == pipeline.deploy(query("a")) == pipeline.rewind(2)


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
