"""A quota, a slow link or a slow disk lowers the rate, and every record still counts once.

Timeouts are shortened, so that a few megabytes exceed them.
"""

import base64
import random
import subprocess
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from pipelines.driver.resume import counted
from pipelines.driver.stage import BatchAborted
from pipelines.driver.watchdog import Watchdog
from pipelines.engine.program import Routing
from statestore.errors import Fault, fault_in
from statestore.kafka.blocks import BlockReader
from statestore.log.batch_log import Planned
from tests import support
from tests.support.chains import ChainWorld, two_stages
from tests.support.needs import require_program
from tests.support.own_broker import own_broker
from tests.support.pipeline import settings_for
from tests.support.programs import word_count, word_stage
from tests.support.slow_kafka import SlowLink, set_quota
from tests.support.waiting import await_

RATE = 200 * 1024


def long_words(count):
    """Distinct words of 1,000 bytes, which lz4 cannot compress."""
    return ["w" + base64.b64encode(random.Random(number).randbytes(750)).decode() for number in range(count)]


def once_each(words):
    return sorted(f"{word}=1" for word in words)


def events(logs, name):
    return [line for line in logs if line["event"] == name]


@pytest.fixture
def link(kafka):
    with closing(SlowLink(kafka)) as proxy:
        yield proxy


@pytest.fixture
def make_world(unique, tmp_path, monkeypatch):
    with ExitStack() as cleanup:

        def make(address, **changed):
            settings = settings_for(tmp_path / "home", address, **changed)
            return cleanup.enter_context(closing(ChainWorld(settings, unique, monkeypatch)))

        yield make


@pytest.fixture
def private_broker(tmp_path):
    with own_broker(tmp_path / "stack") as stack:
        yield stack.status().bootstrap_servers


def count_words(world, words, routing=Routing.KEY):
    world.deploy([(word_stage(world.sources[:1], world.output), replace(word_count(spark=False), routing=routing))])
    world.send(" ".join(words))


@pytest.mark.full
def test_a_quota_shrinks_the_batch_and_is_reported(private_broker, make_world, unique):
    world = make_world(private_broker, kafka={"client.id": unique}, transaction_timeout_s=20)
    count_words(world, words := long_words(6_000))
    set_quota(private_broker, unique, RATE)
    with capture_logs() as logs:
        query = world.launch(until_end=True)
        assert query.join(300)
    assert once_each(words) == world.results()
    assert Fault.THROTTLING == fault_in(events(logs, "batch attempt failed")[0]["error"])
    assert world.done[0].records < len(words) / 2
    assert query.throttled_s > 0


@pytest.mark.full
def test_a_slow_link_shrinks_the_batch(link, make_world):
    world = make_world(link.address, transaction_timeout_s=10)
    count_words(world, words := long_words(2_000))
    link.up = RATE
    query = world.run()
    assert once_each(words) == world.results()
    assert world.done[0].records < len(words) / 2
    assert 0 == query.throttled_s


@pytest.mark.prerelease
def test_a_partly_committed_batch_finishes_with_a_longer_timeout(link, make_world):
    world = make_world(link.address, transaction_timeout_s=5)
    # One task gets all long words, and the other commits at once.
    words = [each for word in long_words(800) for each in (word, "short")]
    count_words(world, words, Routing.SOURCE)
    link.up = RATE

    def is_seen_delivering():
        (server,) = world.services.servers.observe()
        return any(task["batch"] < 0 < task["progress_at"] and "keys" not in task for task in server.tasks)

    with capture_logs() as logs:
        query = world.launch(until_end=True)
        await_("metrics during the commit", is_seen_delivering)
        assert query.join(120)
    assert ["short=800", *once_each(words[::2])] == world.results()
    assert events(logs, "batch needs a longer transaction timeout")
    assert [len(words)] == [done.records for done in world.done]


@pytest.mark.full
@pytest.mark.parametrize("in_turn_load", [1, 1_000], ids=["in turn", "in parallel"])
def test_a_later_stage_finishes_after_a_kill_and_cannot_be_shortened(link, make_world, monkeypatch, in_turn_load):
    monkeypatch.setattr("pipelines.driver.executor._IN_TURN_LOAD", in_turn_load)
    # Otherwise the batch would need Spark after its second restart.
    monkeypatch.setattr("pipelines.driver.batch_runner._RESTARTS_MAX", 2)
    world = make_world(link.address, transaction_timeout_s=5)
    world.deploy(two_stages(world.name, world.sources, world.output))
    world.send(" ".join(words := long_words(1_500)))
    world.run_killed("chain.planned")
    link.up = RATE
    world.run_killed("driver.some-committed")
    assert (len(world.results()) < len(words)) == (in_turn_load == 1)
    world.run()
    assert once_each(words) == world.results()


@pytest.mark.parametrize(("point", "batches"), [("driver.planned", 4), ("driver.all-committed", 1)])
def test_a_lowered_limit_shrinks_a_pending_batch_unless_it_is_committed(kafka, make_world, point, batches):
    world = make_world(kafka)
    count_words(world, words := long_words(40))
    world.run_killed(point)
    world.services = replace(world.services, settings=world.settings.model_copy(update={"max_records_per_batch": 10}))
    world.run()
    assert once_each(words) == world.results()
    assert batches == len(world.done)


@pytest.mark.full
def test_a_read_whose_fetches_time_out_continues_with_smaller_ones(link, make_world):
    world = make_world(link.address, request_timeout_s=24)
    world.send(" ".join(words := long_words(6_000)))
    link.down = RATE
    blocks = BlockReader(world.kafka).read_once(world.sources[0], 0, start=0, end=3_000)
    assert words[::2] == [value.decode() for block in blocks for value in block.values.to_pylist()]


@pytest.mark.full
def test_the_watchdog_spares_a_server_that_waits_for_its_disk(kafka, make_world, tmp_path, monkeypatch):
    require_program("gcc")
    source, library = Path(support.__file__).with_name("slow_disk.c"), tmp_path / "slow_disk.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source], check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    world = make_world(kafka)
    count_words(world, words := long_words(6_000))
    with capture_logs() as logs, closing(Watchdog(world.services.servers, answer_timeout_s=4)) as watchdog:
        watchdog.start()
        world.run()
    assert once_each(words) == world.results()
    assert events(logs, "store server is waiting for a slow disk")
    assert not events(logs, "store server stopped responding and will be replaced")


@pytest.mark.full
def test_a_slow_later_stage_limits_the_batches_of_the_first(link, make_world, monkeypatch):
    def slow_down(point):
        if point == "chain.planned":
            link.up = RATE

    monkeypatch.setattr("pipelines.driver.executor.reach", slow_down)
    world = make_world(link.address, transaction_timeout_s=5, max_records_per_batch=1_000)
    world.deploy(two_stages(world.name, world.sources, world.output))
    world.send(" ".join(words := long_words(1_300)))
    world.run()
    assert once_each(words) == world.results()
    assert 1_000 == world.done[0].records
    assert world.done[1].records < 300


@pytest.mark.parametrize(("stall_s", "restarts"), [(3_600, 0), (0, 1)])
def test_a_rerun_that_is_aborted_as_a_stall_counts_towards_shrinking(monkeypatch, stall_s, restarts):
    monkeypatch.setattr("pipelines.driver.resume._STALL_S", stall_s)
    driver = SimpleNamespace(plan=lambda planned: setattr(driver, "newest", planned))
    with pytest.raises(BatchAborted), counted(driver, Planned(0, "", ())) as again:
        driver.plan(again)
        raise BatchAborted
    assert restarts == driver.newest.restarts
