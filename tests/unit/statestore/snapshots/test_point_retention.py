"""Which restore points garbage collection keeps, and that each keeps its snapshots."""

from dataclasses import replace

import pytest

from ops.actions.expired_points import delete_dropped_points, expire_points
from pipelines.metastore.registry import PipelineDefinition
from statestore import failpoints
from statestore.log.batch_log import RollbackPoint, TaskPoint
from statestore.runtime.clock import now_ms
from statestore.snapshots.collect import collect_garbage
from statestore.snapshots.points import INTERVAL, PointStore, RestorePoint
from tests.unit.statestore.snapshots.test_collect import SnapshotSetup
from tests.unit.statestore.snapshots.test_retention import CONFIG, files_of, require_only, take

ROW = PipelineDefinition("p", "", [], [], 0.0, script={"queries": [{"name": "q"}]})
DAY = 24 * 60
# A little more than a snapshot adds.
SNAPSHOT_BYTES = 11_000


class History:
    """The points of a query with one task. Their ages are in minutes before the last full hour."""

    def __init__(self, folder):
        self.setup = SnapshotSetup(folder)
        self.objects = self.setup.repository.objects
        self.store = PointStore(self.objects, "p", "q", "topic")
        self.hour_ms = now_ms() // 3_600_000 * 3_600_000

    def add(self, batch, age, *, revision=1, idle_since=None):
        at_ms = self.hour_ms - age * 60_000
        if idle_since is None:
            take(self.setup, batch, first=batch, taken_at_ms=at_ms + 1)
        task = TaskPoint(batch if idle_since is None else idle_since, 0, "", 0, 0, {})
        stages = (RollbackPoint(batch, {}, {}, (task,)),)
        self.store.put(RestorePoint("q", at_ms, batch, revision, INTERVAL, stages, topics=("topic",)))

    def collect(self, dry_run=False, **changes):
        config, task = replace(CONFIG, **changes), self.setup.repository
        points = expire_points(ROW, {("topic", 0): task}, self.objects, config, dry_run=dry_run)
        collect_garbage(task, config, dry_run=dry_run, cutoff_ms=points.cutoff_ms, held=points.held[task])
        return batches(self.store)


def batches(store):
    return [entry.batch for entry in store.entries()]


@pytest.fixture
def history(tmp_path):
    return History(tmp_path)


def test_the_size_limit_thins_to_hourly_then_shortens_and_takes_a_replacements_point_last(history):
    for batch, age in enumerate([170, 150, 130, 100, 70, 40, 10]):
        history.add(batch, age, revision=1 if batch == 0 else 2)
    for kept in ([0, 1, 2, 3, 4, 5, 6], [0, 2, 3, 4, 5, 6], [0, 2, 4, 6], [0, 4, 6], [0, 6], [6]):
        assert kept == history.collect(stored_bytes_max=len(kept) * SNAPSHOT_BYTES)
        require_only(history.setup, kept)
    assert [6] == history.collect(stored_bytes_max=1)


def test_a_point_is_deleted_with_a_snapshot_that_it_shares(history):
    history.add(0, 50)
    history.add(1, 40, idle_since=0)
    history.add(2, 30)
    assert [2] == history.collect(stored_bytes_max=SNAPSHOT_BYTES)


def test_a_query_that_was_idle_for_a_month_can_return_to_before_its_replacement(history):
    history.add(0, 50 * DAY)
    history.add(1, 40 * DAY)
    history.add(2, 30 * DAY, idle_since=1)
    history.add(3, 10, revision=2)
    assert [0, 1, 2, 3] == history.collect(dry_run=True)
    assert [2, 3] == history.collect()
    assert [1, 3] == history.setup.repository.batches()
    assert files_of(1) == history.setup.restored(1)


def test_a_killed_collection_leaves_no_point_without_its_snapshot(history, tmp_path, monkeypatch):
    def die(_signal):
        raise SystemExit

    for batch in range(3):
        history.add(batch, (10 - batch) * DAY)
    monkeypatch.setattr(failpoints, "FOLDER", str(tmp_path))
    monkeypatch.setattr(failpoints, "die", die)
    failpoints.arm(tmp_path, *failpoints.EXPIRE_POINT_POINTS)
    with pytest.raises(SystemExit):
        history.collect()
    assert ([2], [0, 1, 2]) == (batches(history.store), history.setup.repository.batches())
    assert [2] == history.collect() == history.setup.repository.batches()


def test_a_year_of_points_and_rewinds_on_spark_leaves_a_week_and_a_drop_leaves_nothing(history):
    store, earlier = history.store, PointStore(history.objects, "p", "q", "earlier-checkpoint")
    earlier.put(RestorePoint("q", 1, 0, 1, INTERVAL, position={}))
    for day in (*range(0, 350, 30), 355, 356, 357, 360, 361, 362):
        store.put(RestorePoint("q", history.hour_ms - (365 - day) * DAY * 60_000, day, 1, INTERVAL, position={}))
    for after, until in ((0, 30), (356, 357), (360, 361)):
        store.undo(after=after, until=until)
    expire_points(ROW, {}, history.objects, replace(CONFIG, stored_bytes_max=1), dry_run=False)
    delete_dropped_points("p", ROW, history.objects, CONFIG)
    assert [356, 360, 362] == [entry.batch for entry in store.entries() if not entry.is_undone]
    assert 4 + 2 == len(list(history.objects.list("p/")))
    delete_dropped_points("p", None, history.objects, CONFIG)
    assert [] == list(history.objects.list("p/"))
