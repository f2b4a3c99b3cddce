"""A query goes back to a restore point, after Kafka has compacted its history."""

import time
from functools import partial
from types import SimpleNamespace

from ops.actions.rescale import RescalePlan, rescale
from pipelines.admin.recover_at import recover_at
from pipelines.admin.reset import Target, reset
from pipelines.admin.stages import abort_open
from pipelines.metastore.statement import start_pipeline
from pipelines.reads.as_of import point_store
from pipelines.undo.on_engine import EngineRewind
from statestore.errors import InvalidInput
from statestore.failpoints import REWRITE_CHAIN_POINTS, REWRITE_POINTS, REWRITE_UNDO_POINTS
from statestore.log.batch_log import Recompute
from tests.support.simulation.file_sink import delivered
from tests.support.simulation.operations import connect_commands
from tests.support.simulation.programs import Program
from tests.support.simulation.scenarios.world import kill, raises, scenario

_TO_END = {"until_end": True}


def _deploy(world, tasks=1, **shape):
    world.takes_points = True
    world.deploy(tasks, **shape)


def _advance(world, count, mode=_TO_END):
    """Process this many new records of one key, a day after the last. Returns the point at the stop."""
    world.workload.send_next_day(count)
    world.join(world.start(mode, snapshot_on_stop=True))
    return point_store(world.chain[0], world.settings).newest()


def _query(world, *, removes_rows=False):
    return EngineRewind(world.chain, world.settings, world.metastore, removes_rows=removes_rows)


def _restore(world, point, **options):
    """Returns how many rows the sink has."""
    abort_open(world.chain, world.settings)
    for topic in world.cluster.topics:
        world.cluster.compact(topic)
    _query(world, **options).check(point)
    _query(world, **options).apply(point)
    return len(world.rows)


def _require_rejected(world, point, text, **options):
    assert text in str(_query(world, **options).refusal(point))
    with raises(InvalidInput, text):
        _query(world, **options).check(point)


def _counts(rows):
    return sorted(row["count"] for row in rows if row["count"] != "expired")


def _trigger_ends(world):
    """The end offset of each trigger since the latest rewind."""
    ends = {}
    for plan in world.plans:
        ends = ends | {plan["marks"]["trigger"]: plan["trigger_ends"]["0"]} if "trigger" in plan["marks"] else {}
    return list(ends.values())


@scenario()
def killed_at_every_step(world):
    _deploy(world, files=True)
    point = _advance(world, 1)
    _advance(world, 2)
    for step in (*REWRITE_UNDO_POINTS, *REWRITE_POINTS, *REWRITE_CHAIN_POINTS):
        world.at(step, kill)
        world.join(Program(world.settings, lambda _: _query(world).apply(point)))
        assert not world.faults.actions, step
    _restore(world, point)
    before = _restore(world, point)
    world.join(world.start(_TO_END))
    assert _counts(world.rows[before:]) == [2, 3]
    assert _trigger_ends(world) == [3, 3]


@scenario("commit.committed", "delivery.before-write", "delivery.written")
def unfinished_batch_is_discarded(step, world):
    """The bad version has crashed, and the fix has not run yet. The sink would skip a batch id that it has seen."""
    _deploy(world, 2, files=True)
    point = _advance(world, 1)
    world.workload.send_next_day(2)
    world.crash(step)
    world.replace()
    before = _restore(world, point)
    world.join(world.start(_TO_END))
    assert _counts(world.rows[before:]) == [2, 3]
    assert {row.get("version") for row in world.rows[before:]} <= {2, None}
    ids = [batch_id for batch_id, _ in delivered(world.lake)]
    assert ids == sorted(set(ids))


@scenario()
def replay_keeps_its_triggers_and_does_not_wait_for_the_interval(world):
    _deploy(world, interval_s=3600)
    point, *_ = (_advance(world, count) for count in (1, 2, 1))
    first_pass = world.rows[1:]
    before = _restore(world, point)
    world.workload.send_next_day(1)
    world.start({})
    while 5 not in _trigger_ends(world):
        time.sleep(0.2)
    assert _trigger_ends(world) == [3, 3, 4, 4, 5]
    assert sorted(map(str, world.rows[before:][: len(first_pass)])) == sorted(map(str, first_pass))


@scenario()
def replay_keeps_its_triggers_through_a_rollback_and_a_second_rewind(world):
    _deploy(world, files=True)
    point, undone, _ = (_advance(world, 1, {"once": True}) for _ in range(3))
    _restore(world, point)
    world.crash("delivery.before-write")
    world.replace()
    _advance(world, 1, {"once": True})
    assert _trigger_ends(world) == [2, 3, 4]
    _require_rejected(world, undone, "has undone it")
    before = _restore(world, point)
    for _ in range(2):
        _advance(world, 1, {"once": True})
    assert _trigger_ends(world) == [2, 3, 4, 5, 6]
    assert _counts(world.rows[before:]) == [2, 3, 4, 5, 6]
    assert "undone_ends_at" not in world.plans[-1]


@scenario()
def replay_keeps_its_triggers_through_a_rescale(world):
    def start(_settings, metastore, name, **_):
        metastore.execute(start_pipeline(name))

    connect_commands(world.metastore, SimpleNamespace(start=start, end_running=lambda *_: None))
    _deploy(world)
    point, *_ = (_advance(world, 1, {"once": True}) for _ in range(3))
    _restore(world, point)
    plan = RescalePlan({"q": world.workload.rescaled([each.stage for each in world.chain], 2)})
    rescale(world.settings, world.metastore, world.metastore.row, plan)
    world.drive()
    assert _trigger_ends(world) == [2, 3]


def _backfill(world, **options):
    driver = world.start({})
    time.sleep(2)
    corrections = {(0, 0): lambda context: context.notes.update(corrected=1)}
    driver.queries[0].lockstep.run_corrections(Recompute("request", 0, 1, (), **options), corrections)
    driver.stop_requests = 1
    world.join(driver)


@scenario()
def backfills_are_crossed_with_the_sink_but_a_reset_is_not(world):
    _deploy(world)
    world.cluster.topics["in"].settings["retention.ms"] = "-1"
    point = _advance(world, 1)
    to_batch = partial(recover_at, world.chain[0], world.settings, world.metastore, batch=point.batch, at_ms=None)
    _backfill(world, is_elsewhere=True)
    assert _query(world).refusal(point) is None
    to_batch(dry_run=True)
    for _ in range(2):
        _backfill(world)
        _advance(world, 1)
    _require_rejected(world, point, "was a backfill")
    with raises(InvalidInput, "backfill"):
        to_batch(dry_run=True)
    _restore(world, point, removes_rows=True)
    assert "corrected" not in _advance(world, 0).stages[0].tasks[0].notes
    assert _query(world, removes_rows=True).refusal(point) is None
    reset(world.chain[0], world.settings, world.metastore, Target("latest"), dry_run=False)
    _backfill(world)
    _require_rejected(world, point, "was a reset", removes_rows=True)


@scenario()
def compaction_counts_after_it_was_turned_off_and_its_points_were_undone_and_deleted(world):
    _deploy(world)
    settings, store = world.cluster.topics["in"].settings, point_store(world.chain[0], world.settings)
    point = _advance(world, 1)
    settings["cleanup.policy"] = "compact"
    compacted = _advance(world, 1)
    settings["cleanup.policy"] = "delete"
    _query(world).apply(point)
    store.delete(lambda entry: entry.batch == compacted.batch)
    later, _ = _advance(world, 1), _advance(world, 1)
    _require_rejected(world, point, "has been compacted since then", removes_rows=True)
    assert _query(world).refusal(point) is None
    assert _query(world, removes_rows=True).check(later).notes == ()


@scenario()
def compaction_that_only_a_rejected_rewind_has_seen_still_counts(world):
    _deploy(world)
    point, _ = _advance(world, 1), _advance(world, 1)
    world.cluster.topics["in"].settings["cleanup.policy"] = "compact"
    _require_rejected(world, point, "is compacted", removes_rows=True)
    world.cluster.topics["in"].settings["cleanup.policy"] = "delete"
    _require_rejected(world, point, "has been compacted since then", removes_rows=True)
    assert point_store(world.chain[0], world.settings).compaction().ends_with("in", None)
    later, _ = _advance(world, 1), _advance(world, 1)
    assert _query(world, removes_rows=True).refusal(later) is None


@scenario()
def compaction_is_noticed_while_the_query_is_idle(world):
    _deploy(world)
    point = _advance(world, 1)
    driver = world.start({}, snapshot_interval_s=1)
    for policy in ("delete", "compact", "delete"):
        world.cluster.topics["in"].settings["cleanup.policy"] = policy
        time.sleep(10)
    driver.process.kill()
    world.join(driver)
    assert point == point_store(world.chain[0], world.settings).newest()
    _advance(world, 1)
    _require_rejected(world, point, "has been compacted since then", removes_rows=True)


@scenario()
def rows_stay_if_their_input_is_not_safe(world):
    _deploy(world)
    point, later = _advance(world, 1), _advance(world, 1)
    world.cluster.topics["in"].settings["retention.ms"] = "86400000"
    _require_rejected(world, point, "about to expire", removes_rows=True)
    world.cluster.topics["in"].settings["cleanup.policy"] = "compact"
    _require_rejected(world, point, "is compacted", removes_rows=True)
    assert _query(world).check(point).notes == ("in is compacted, or has been, so some of its records may be gone",)
    world.source.trim(2)
    _require_rejected(world, point, "were deleted")
    assert _query(world, removes_rows=True).check(later).offsets_again == 0
