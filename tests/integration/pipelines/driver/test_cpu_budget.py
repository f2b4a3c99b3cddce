"""Real drivers that share a data directory divide its CPU budget, and one that is alone does not pause.

The budget is so small that every pause is the longest. The test waits for such a gap between batches, or for a
shorter one, so a slow machine only delays it.
"""

import json
import threading
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import count, pairwise

import confluent_kafka as ck
import pytest

from pipelines.driver.cpu_budget import PAUSE_MAX_S, CpuBudget
from pipelines.driver.cpu_claims import CpuClaims
from pipelines.metastore.deploy import deployed_stages
from statestore.kafka.reader import Reader
from statestore.log.batch_log import BatchesLog
from tests.support.chains import ChainWorld
from tests.support.feed import create_topic, read_topic
from tests.support.pipeline import PipelineUnderTest
from tests.support.programs import word_count, word_stage
from tests.support.waiting import await_

SOURCE = "CREATE STREAM {name} (shop INT) WITH (kafka_topic = '{topic}', value_format = 'json');"
SINGLE = SOURCE + "CREATE TABLE totals AS SELECT shop, COUNT(*) AS n FROM {name} GROUP BY shop;"
# These two queries advance in rounds.
CHAINED = SOURCE + (
    "CREATE STREAM copied AS SELECT shop FROM {name};"
    "CREATE TABLE counted AS SELECT shop, COUNT(*) AS n FROM copied GROUP BY shop;"
)


class Watched(PipelineUnderTest):
    """A pipeline that knows when the batches of its first query were planned."""

    def __init__(self, settings, name, sql):
        super().__init__(settings, name, sql)
        self.log = settings.home / f"{name}.log"
        stage = deployed_stages(self.registry.pipeline(name))[0]
        self._batches = BatchesLog(Reader(settings.kafka_config()), stage.batches_topic, tasks=stage.stage.tasks)
        self._planned_ms = {}

    def gaps_s(self):
        """The times between the consecutive batches that calls have seen."""
        if planned := self._batches.driver_log().planned:
            self._planned_ms[planned.batch] = planned.processing_ms
        return [(b - a) / 1000 for (m, a), (n, b) in pairwise(self._planned_ms.items()) if n == m + 1]

    def has_paused(self):
        # A batch is planned a little after its start, from which its pause counts.
        return any(gap > 0.8 * PAUSE_MAX_S for gap in self.gaps_s()[-1:])

    def await_quick_batches(self):
        seen = len(self.gaps_s())
        await_(
            "a batch without a pause",
            lambda: min(self.gaps_s()[seen:], default=PAUSE_MAX_S) < PAUSE_MAX_S / 2,
            60,
            tail=self.tail,
        )


@pytest.mark.full
def test_two_pipelines_divide_the_budget_and_one_alone_does_not(settings, kafka, unique):
    create_topic(kafka, unique, partitions=1)
    changed = {"cpu_budget_cores": 0.001, "tasks": 1, "store_servers": 1}
    settings = settings.model_copy(update=changed)
    producer, stopped, sent = ck.Producer({"bootstrap.servers": kafka}), threading.Event(), []

    def feed():
        while not stopped.wait(0.02):
            producer.produce(unique, '{"shop": 1}')
            sent.append(None)

    with ExitStack() as cleanup:
        first, second = (
            cleanup.enter_context(closing(Watched(settings, f"{unique}_{name}", sql.format(name=name, topic=unique))))
            for name, sql in (("a", SINGLE), ("b", CHAINED))
        )
        feeder = threading.Thread(target=feed)
        feeder.start()
        cleanup.callback(stopped.set)
        first.start()
        first.await_quick_batches()

        second.start()
        await_("both to pause", lambda: all([first.has_paused(), second.has_paused()]), 60, tail=second.tail)
        for pipeline in (first, second):
            assert "" == pipeline.registry.driver(pipeline.name).error
        assert [[], []] == [first.jvms(), second.jvms()]

        second.kill_driver()
        first.await_quick_batches()
        stopped.set()
        feeder.join()
        assert 0 == producer.flush(60)
        first.await_("the end of the input", first.caught_up(len(sent)))
        assert 0 == first.stop()
    assert [] == list((settings.home / "cpu").iterdir())
    assert len(sent) == json.loads(read_topic(kafka, f"{first.name}-totals")[-1].value())["N"]


@pytest.mark.parametrize(("setting_s", "trigger_s"), [(None, None), (0.05, None), (None, 0.05)])
def test_an_endless_pause_yields_to_a_backlog_an_explicit_interval_and_a_stop(
    settings, unique, monkeypatch, setting_s, trigger_s
):
    with closing(ChainWorld(settings, unique, monkeypatch)) as world:
        CpuClaims(settings.home, "other").renew(1)
        # Its clock stands still.
        budget = CpuBudget(1, CpuClaims(settings.home, unique), cpu_s=count().__next__, clock=lambda: 0)
        budget.renew()
        changed = settings.model_copy(update={"batch_interval_s": setting_s, "max_records_per_batch": 4})
        world.services = replace(world.services, settings=changed, budget=budget)
        stage = replace(word_stage(world.sources[:1], world.output), interval_s=trigger_s)
        world.deploy([(stage, word_count(spark=False))])
        world.send("a")
        query = world.launch()
        assert query.await_available(60)
        world.send("b")
        if setting_s or trigger_s:
            assert query.await_available(60)
        else:
            assert not query.await_available(1)
            assert ["a=1"] == world.results()
            world.send("c c c c c c c c")
            await_("batches of the backlog", lambda: sum(done.records for done in world.done) > 4, 60)
        query.stop()
        assert query.join(60) and query.error is None
        assert {"a=1", "b=1"} <= set(world.results())
