"""The start record has left the tail of the batches topic. Fencing holds, and reads stay near the end."""

import time
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import wraps
from unittest.mock import patch

from pipelines.admin.stages import rewrite_of
from pipelines.driver import batch_log
from pipelines.driver.batch_log import BatchLogWriter
from pipelines.metastore.deploy import log_of
from pipelines.reads.as_of import past_version
from statestore.errors import Fenced
from statestore.kafka import reader
from statestore.kafka.producer import TransactionalProducer
from statestore.log.batch_log import COPIED, DRIVER, ORIGIN, POSITION, SUMMARY, Done, Planned, encode_fields
from tests.support.simulation.audits import stored_form
from tests.support.simulation.clients import LOST_REPLY
from tests.support.simulation.cluster import backup
from tests.support.simulation.scenarios.single_task import Crash, SingleTask
from tests.support.simulation.scenarios.world import raises, scenario, throw

_TAIL = 24


def _short_tail(play):
    @wraps(play)
    def scaled(*arguments):
        with (
            patch.multiple(reader, TAIL_OFFSETS=_TAIL, _COMPACTED_OFFSETS=4),
            patch.object(batch_log, "SUMMARY_OFFSETS", _TAIL // 3),
        ):
            play(*arguments)

    return scaled


class _Aging(SingleTask):
    def __init__(self, world):
        super().__init__(world)
        self.partition = world.cluster.partition(self.deployed.batches_topic, 1)
        self.batches = log_of(self.deployed, world.settings)

    def age(self, letters="", batches=_TAIL // 3):
        for _ in range(batches):
            self.log.plan(Planned(self.batch, self.log.hash, ()))
            self.run(letters)

    def compact(self):
        time.sleep(1)
        self._world.cluster.compact(self.deployed.batches_topic)

    def write(self, key, value, *, partition=1, commits=True):
        """Write under another transactional id, which fences nobody."""
        with closing(TransactionalProducer(self._world.settings.kafka_config(), "other")) as producer:
            producer.init()
            producer.begin()
            producer.produce(self.deployed.batches_topic, key=key, value=value, partition=partition)
            producer.flush()
            producer.commit() if commits else producer.abort()

    @contextmanager
    def reading_at_most(self, offsets):
        lengths, assign = [0], reader._assign

        def noting(consumer, topic, spans):
            if topic == self.deployed.batches_topic:
                lengths.extend(span.stop - span.next for span in spans.values())
            assign(consumer, topic, spans)

        with patch.object(reader, "_assign", noting):
            yield
        assert max(lengths) <= offsets, lengths


@scenario(False, True)
@_short_tail
def routine_reads_stay_in_the_tail(is_compacted, world):
    one = _Aging(world)
    with one.reading_at_most(_TAIL):
        one.age("ab", _TAIL)
        one.snapshot()
        world.faults.fates = {"EndTxn": [LOST_REPLY]}
        one.age("c", 1)
        if is_compacted:
            one.compact()
        assert one.reopen("b") == "snapshot"
        one.age("d", 1)
        one.reopen("a")
        assert one.batches.done_record(one.batch - 1) == Done(one.batch - 1)
        assert one.log.plan_texts()[one.log.hash] == one.deployed.stage.text
        old = one.log
        one.own()
        one.age()
        with raises(Fenced, "a newer driver"):
            old.plan(Planned(0, "", ()))


@scenario()
@_short_tail
def undisturbed_driver_summarizes_without_reading(world):
    one = _Aging(world)
    one.age()
    with one.reading_at_most(0):
        one.age()


@scenario(True, False)
@_short_tail
def summary_hides_no_start_record(commits, world):
    """Even if the old driver could go on writing. An aborted start replaces nobody."""
    one = _Aging(world)
    one.age()
    world.at("driver.summary-sent", lambda: one.write(DRIVER, encode_fields(), commits=commits))
    for _ in range(_TAIL // 2):
        one.age(batches=1)
        starts = [each.offset for each in one.partition.history if each.key == DRIVER and each.is_committed]
        assert one.batches.newest_epoch() == starts[-1]


@scenario()
@_short_tail
def late_summary_hides_no_start_record(world):
    one = _Aging(world)
    one.age()
    outdated = one.partition.table(one.partition.end)[SUMMARY].value
    one.own()
    one.age()
    one.write(SUMMARY, outdated)
    assert one.batches.newest_epoch() == one.log.epoch


@scenario("driver", "rewrite")
@_short_tail
def compaction_leaves_no_summary_of_a_replaced_driver(successor, world):
    """During the check, a second successor starts, and compaction removes the start record of the first."""
    one = _Aging(world)
    one.age()
    one.task.close()
    old = one.log

    def succeed():
        if successor == "driver":
            one.own()
        else:
            with closing(rewrite_of(one.deployed, world.settings)) as rewrite:
                rewrite.take()
                rewrite.own({})

    def overtaken(slow, *arguments):
        slow_read.stop()
        bounds = slow.begins_and_ends(*arguments)
        succeed()
        one.compact()
        return bounds

    succeed()
    slow_read = patch.object(reader.Reader, "begins_and_ends", overtaken)
    slow_read.start()
    with raises(Fenced, "a newer driver"):
        old.require_newest()


@scenario()
@_short_tail
def summary_revives_no_lost_start_record(world):
    one = _Aging(world)
    one.age()
    time.sleep(1)
    restore = backup(world.cluster)
    one.own()
    one.age()
    world.at("driver.summary-sent", lambda: time.sleep(1) or restore())
    while world.faults.actions:
        one.run("")
    for _ in range(_TAIL):
        with raises(Fenced, "has lost"):
            one.log.require_newest()
        one.run("")


@scenario("driver.summary-sent", "EndTxn")
@_short_tail
def driver_dies_while_it_writes_a_summary(point, world):
    one = _Aging(world)
    one.age()
    crash = (throw, Crash())
    world.at("driver.summary-sent", *((world.at, point, *crash) if point == "EndTxn" else crash))
    with raises(Crash):
        one.age()
    batch = one.batch
    with one.reading_at_most(_TAIL):
        one.own()
        one.reopen()
    assert one.batch == batch and not world.cluster.timeouts


@scenario(True, False)
@_short_tail
def old_records_are_remembered(has_summaries, world):
    """The releases up to 0.5.0 wrote no summaries."""
    one = _Aging(world)
    one.task.close()
    origin = {"state": COPIED, "pipeline": "original"}
    plans = {f"{number:02}": f"text {number}" for number in range(20)}
    with closing(rewrite_of(one.deployed, world.settings)) as rewrite:
        rewrite.take()
        texts = {f"plan-{name}".encode(): text.encode() for name, text in plans.items()}
        rewrite.own({ORIGIN: encode_fields(**origin), **texts})
        rewrite.retire(1)
    stale = BatchLogWriter(one.deployed, world.settings.kafka_config(), attempts=1)
    one.deployed = replace(one.deployed, known_generation=2)
    one.own()
    one.age()
    if not has_summaries:
        one.partition.entries = [each for each in one.partition.entries if each.key != SUMMARY]
    one.log.require_newest()
    one.own()
    one.compact()
    with one.reading_at_most(_TAIL):
        found = one.batches.driver_log()
        assert (found.origin, found.retired, found.done) == (origin, 1, one.batch - 1)
        assert found.plans["19"] == "text 19"
        with raises(Fenced, "being replaced"):
            stale.own()
    assert dict(found.plans) == {**plans, one.log.hash: one.deployed.stage.text}


@scenario()
@_short_tail
def history_ends_at_compaction_and_not_at_aborts(world):
    one = _Aging(world)
    one.run("a", "b")
    for _ in range(_TAIL):
        one.write(POSITION, b"aborted", partition=0, commits=False)
    one.run("c")
    assert [(each.position.batch, each.follows) for each in one.batches.positions(0)] == [(n, True) for n in range(3)]
    one.compact()
    one.run("d")
    with one.reading_at_most(_TAIL):
        assert [(each.position.batch, each.follows) for each in one.batches.positions(0)] == [(2, False), (3, True)]


@scenario()
@_short_tail
def older_snapshot_is_checked_against_older_commits(world):
    """The newest snapshot has lost its files, and the one before it is of a batch that Kafka has lost."""
    one = _Aging(world)
    one.run(*["abcdefgh"] * 4)
    restore = backup(world.cluster)
    one.run("x")
    one.snapshot()
    restore()
    diverged, world.snapshots.stored = world.snapshots.stored, {}
    one.own()
    one.reopen("b")
    one.run(*"y" * _TAIL)
    newest = one.snapshot()
    world.snapshots.stored = diverged | {newest: world.snapshots.stored[newest]}
    one.reopen("c")
    assert any("a different batch 4 was committed" in way.refused for way in one.opened.plan.ways)


@scenario()
@_short_tail
def past_version_needs_only_the_commits_since_its_snapshots(world):
    """Clones and rewinds read such a version."""
    one = _Aging(world)
    states = []
    for batch in range(_TAIL):
        one.age("ab", 1)
        states.append(stored_form(one.changelog, one.changelog.end))
        if _TAIL - batch in (3, 4, 5):
            one.snapshot()
    for batch, offsets in ((_TAIL - 2, _TAIL), (1, 2 * _TAIL)):
        with one.reading_at_most(offsets), past_version(one.deployed, world.settings, batch=batch) as version:
            assert dict(version.entries(one.task.spec)) == states[batch]
