"""A query's driver takes restore points, and reads of the past use them."""

from collections import Counter
from dataclasses import replace

import pytest

from pipelines.driver.servers.supervisor import StoreServers
from pipelines.reads.as_of import past_version, point_store
from statestore.kafka.reader import Reader
from statestore.log.batch_log import BatchesLog
from statestore.snapshots.points import INTERVAL, REPLACEMENT, START, STOP
from statestore.snapshots.service import Snapshots
from statestore.timetravel.task_version import OutOfReach
from tests.integration.pipelines.engine.test_chain import Sink
from tests.support.chains import ChainWorld, two_stages
from tests.support.waiting import await_


class PointWorld(ChainWorld):
    """Two stages that count words. The store servers keep the default snapshot interval."""

    def __init__(self, settings, name, monkeypatch):
        super().__init__(settings, name, monkeypatch)
        self.services.servers.close()
        self.services = replace(self.services, servers=StoreServers.of(name, settings))
        self.services.servers.launch()
        self.deploy(two_stages(name, self.sources, self.output))
        self.store = point_store(self.stages[0][0], settings)
        self.counting = self.stages[1][0]
        self.configure()

    def configure(self, revision=1, **changes):
        snapshots = Snapshots(replace(self.settings.snapshot_config(), **changes))
        self.services = replace(self.services, snapshots=snapshots, revision=revision)

    def change_first(self, **changes):
        deployed, runner = self.stages[0]
        self.stages[0] = (replace(deployed, plan=replace(deployed.stage, **changes)), runner)

    def feed(self, text):
        self.send(text)
        return self.run()

    def listed(self):
        return [(entry.batch, entry.revision, entry.reason) for entry in self.store.entries()]

    def await_point(self, batch):
        await_(f"the point of batch {batch}", lambda: batch in [each[0] for each in self.listed()])

    def repositories(self):
        specs = self.counting.task_specs(self.settings.states)
        return [self.services.snapshots.repository(spec, self.counting.batches_topic_id) for spec in specs]

    def counts(self, **when):
        with past_version(self.counting, self.settings, **when) as version:
            entries = [entry for task in version.cut.tasks for entry in version.entries(task.spec)]
        # A key ends with the letter and a slash, and a value begins with its timestamp.
        return {chr(key[-2]): int(value[8:]) for key, value in entries}

    def require_consistent(self):
        """Each point has counted exactly the records before its offsets."""
        source = self.sources[0]
        for point in self.store.read_all(self.store.entries()):
            chunks = (
                chunk
                for number in range(2)
                for chunk in Reader(self.kafka).read(source, number, start=0, end=point.stages[0].offset_of(number))
            )
            expected = Counter(record.value.decode() for chunk in chunks for record in chunk)
            assert expected == self.counts(point=point.stages[-1])


@pytest.fixture
def world(settings, unique, monkeypatch):
    found = PointWorld(settings, unique, monkeypatch)
    yield found
    found.close()


def test_points_at_the_start_a_stop_and_each_replacement(world):
    world.feed("a b c")
    last = world.services.stop_points["q"]
    last.publish_last()
    assert last.final_warning.startswith("query q has no restore point of its end: a task's snapshot is missing")
    world.services.servers.snapshot()
    last.publish_last()
    assert "" == last.final_warning
    # The stop's point serves this replacement, whose driver then crashes in a batch.
    world.configure(revision=2)
    world.feed("a").points.flush()
    world.send("a d")
    world.run_killed("driver.planned")
    world.configure(revision=3)
    world.run()
    world.await_point(1)
    # Revision 3 leaves a partly committed batch, which is in no point of that revision.
    world.send("a b")
    world.run_killed("chain.between-stages")
    world.configure(revision=4)
    world.run().points.take(INTERVAL)
    assert [(-1, 0, START), (0, 1, STOP), (1, 2, REPLACEMENT), (3, 4, INTERVAL)] == world.listed()
    assert {"a": 2, "b": 1, "c": 1} == world.counts(point=world.store.newest(before_revision=3).stages[1])
    world.require_consistent()


def test_the_stream_outlasts_a_storage_outage_and_reports_it(world):
    world.configure(interval_s=0.05)
    chain = world.launch()
    world.await_point(-1)
    folder = world.settings.home / "snapshots" / world.name / "q"
    folder.write_text("a file in the place of the stage's folder")
    for word in "abc":
        world.send(word)
        assert chain.await_available(60)
        assert "gets no new restore points" in await_("the warning", lambda: chain.points.warning)
    assert ["a=1", "b=1", "c=1"] == world.results()
    assert [(-1, 0, START)] == world.listed()
    folder.unlink()
    world.await_point(2)
    assert "" == chain.points.warning
    # The copies of batch 0 have waited, and there is no snapshot outside a point.
    assert [-1, 0, 2] == [batch for batch, _, _ in world.listed()]
    points = world.store.read_all(world.store.entries())
    for number, repository in enumerate(world.repositories()):
        assert {point.stages[1].tasks[number].batch for point in points} == {-1, *repository.batches()}
    world.require_consistent()


def test_a_point_has_its_sinks_mark_and_is_taken_neither_inside_a_trigger_nor_by_an_old_driver(world):
    sink = Sink()
    sink.mark = lambda: {"rows": sum(len(rows) for _, rows in sink.written)}
    world.stages[1] = (world.counting, sink)
    world.change_first(interval_s=0.0)
    world.services = replace(world.services, settings=world.settings.model_copy(update={"max_records_per_batch": 2}))
    world.configure(interval_s=0)
    world.send("a b c")
    world.run_killed("trigger.continued")
    assert world.chains[-1].points.take(INTERVAL) is None
    old = world.run()
    world.services.servers.snapshot()
    new = world.feed("d")
    old.points.end()
    world.services.stop_points["q"].publish_last()
    assert [] == world.listed()
    assert {"rows": 4} == new.points.take(INTERVAL).sink


def test_reads_are_exact_at_a_point_and_name_the_nearest_points_elsewhere(world, monkeypatch):
    world.configure(interval_s=0)
    world.feed("a b c d e f")
    # One task has no commit in the first point's batch.
    points = [world.feed(text).points.take(INTERVAL) for text in ("a", "a b c d e f", "a b c d e f", "a b c d e f")]
    # Thinning removes two points, and compaction all commit records but the last.
    world.store.delete(lambda entry: entry.batch in (2, 3))
    for each in world.repositories():
        each.objects.delete(map(each.layout.manifest, (2, 3)))
    positions = BatchesLog.positions
    monkeypatch.setattr(
        BatchesLog, "positions", lambda log, task, **_: [replace(positions(log, task)[-1], follows=False)]
    )
    assert Counter("aabcdef") == world.counts(batch=1)
    for when in ({"batch": 2}, {"at_ms": points[1].at_ms}):
        with pytest.raises(OutOfReach, match=r"batch 1 \(.* UTC\) and batch 4 \("):
            world.counts(**when)
