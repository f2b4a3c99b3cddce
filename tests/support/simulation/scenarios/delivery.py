"""Two writers meet in a sink's folder, and a script is replaced before its rows are delivered."""

import json
import time
from functools import partial
from threading import Event
from types import SimpleNamespace
from unittest.mock import patch

from py4j.protocol import Py4JJavaError

from pipelines.admin.export_point import export_point, stored_pages
from pipelines.admin.reset import Target, reset
from pipelines.delivery.stage import DeliveryRunner
from pipelines.driver.batch_log import BatchLogWriter
from pipelines.driver.lockstep import Lockstep
from pipelines.engine.sink_runner import RetryLater
from pipelines.operators.base import REPEAT
from pipelines.script_runtime.queries.old_rows import require_recomputable
from pipelines.tables.batch import Delivery, SinkFailed
from pipelines.tables.owner import identity_of
from statestore.errors import Fenced, InvalidInput, Unavailable
from statestore.runtime.clock import Deadline
from statestore.timetravel.task_version import OutOfReach
from tests.support.simulation.audits import stored_form
from tests.support.simulation.cluster import backup
from tests.support.simulation.file_sink import FileSink, appends, delivered
from tests.support.simulation.scenarios.world import kill, raises, scenario, throw


def _begin(world, batch, identity="first", owner="p/q"):
    return appends(world.lake, world.faults, owner).begin(Delivery(identity, batch, ()))


@scenario()
def two_writers(world):
    first, second = _begin(world, 5), _begin(world, 5)
    first([])
    with raises(SinkFailed):
        second([])
    assert _begin(world, 5) is None
    first, second = _begin(world, 6), _begin(world, 6)
    world.at("delivery.adding", first, ["file"])
    with raises(SinkFailed):
        second([])
    world.at("delivery.reading", lambda: _begin(world, 7)([]))
    for batch, owner in ((6, "p/q"), (6, "p/q"), (8, "another")):
        with raises(SinkFailed):
            _begin(world, batch, owner=owner)
    _begin(world, 0, "redeployed")([])
    assert sorted(key.rpartition("/")[2] for key in world.lake.stored) == ["0", "1", "2", "3", "3.json"]


@scenario()
def unreadable_claim(world):
    def failing(name):
        java = SimpleNamespace(_target_id="", getClass=lambda: SimpleNamespace(getName=lambda: name))
        world.at("delivery.reading", throw, Py4JJavaError("", java))

    _begin(world, 0)
    failing("ChecksumException")
    _begin(world, 0)([])
    failing("IOException")
    with patch.object(Py4JJavaError, "__str__", lambda _: ""), raises(Py4JJavaError):
        _begin(world, 0)


@scenario()
def replaced_while_the_sink_is_down(world):
    def fail():
        BatchLogWriter(world.chain[-1], world.settings.kafka_config(), attempts=1).own()
        raise RetryLater("the sink is down")

    world.deploy(files=True)
    world.send(1)
    world.at("delivery.before-write", fail)
    with raises(Fenced):
        world.drive()
    assert not world.rows


@scenario()
def abort_ends_a_write_that_hangs(world):
    cancelled = Event()

    def hang():
        world.driver.abort()
        cancelled.wait()
        raise OSError("cancelled")

    world.deploy(files=True)
    world.send(1)
    world.at("delivery.uploaded", hang)
    with patch.object(FileSink, "cancel", cancelled.set), patch.object(FileSink, "close") as close:
        world.drive()
    assert close.called and not world.rows


@scenario()
def idle_driver_holds_no_streams(world):
    """Each would keep a thread of the store server. The sink needs no Spark, and its first trigger is split."""
    world.deploy(files=True)
    world.send(3)
    with patch.object(DeliveryRunner, "is_local", True):
        driver = world.start({}, max_records_per_batch=2)
        time.sleep(2)
    assert len(world.rows) == 3
    assert Deadline(0.5).poll(lambda: not any(server.responses for server in driver.servers), 0.05)


def _leave_rows(world, *, is_first=False, point="delivery.before-write", **settings):
    world.deploy(files=True)
    if not is_first:
        world.send(2)
        world.drive()
    world.send(4)
    world.crash(point, **settings)


def _check(world, **settings):
    settings = world.settings.model_copy(update=settings)
    require_recomputable(world.metastore.row, world.metastore.body, settings, is_running=False)


@scenario("first trigger", "split trigger", "earlier release", "first of an earlier release", "interrupted")
def rollback(case, world):
    _leave_rows(world, is_first="first" in case, max_records_per_batch=2 if case == "split trigger" else 100)
    if "earlier release" in case:
        world.edit_plans(rollback=None)
    before, old = world.plans[-1], len(world.rows)
    world.source.trim(old)
    _check(world)
    world.send(1)
    world.replace()
    if case == "interrupted":
        world.crash("rewrite.between-stages")
    world.catch_up()
    assert [row["version"] for row in world.rows] == [1] * old + [2] * 5
    assert [(batch, len(rows)) for batch, rows in delivered(world.lake)][-2] == (100 + before["marks"]["trigger"], 4)
    (repeated,) = (plan for plan in world.plans if REPEAT in plan["marks"])
    assert (repeated["batch"], repeated["plan"]) == (before["batch"] + 1, world.chain[0].stage.fingerprint)
    assert world.plans[-2]["processing_ms"] == before["processing_ms"]
    (claim,) = (json.loads(body) for key, (body, _) in world.lake.stored.items() if key.endswith(".json"))
    assert claim["version"] == 1
    assert claim["identity"] == identity_of(world.chain[-1].batches_topic, world.chain[-1].batches_topic_id)
    assert not world.cluster.partition(world.chain[0].stage.output.topic, 0).entries


@scenario(False, True)
def rollback_between_two_stages(has_files, world):
    world.deploy(stages=2, files=has_files)
    world.send(2)
    world.drive()
    world.send(2)
    world.crash("chain.between-stages")
    world.replace()
    world.catch_up()
    assert [row["version"] for row in world.rows] == [1, 1, 2, 2]


def _age(world, *, has_snapshot):
    """Deliver four triggers of the same keys, with a snapshot after the first, and compact the changelog."""
    world.deploy(files=True)
    for number in range(4):
        world.send(3)
        _snapshot(world) if has_snapshot and not number else world.drive()
    world.cluster.compact(world.chain[0].changelog_topic)


def _snapshot(world):
    driver = world.start({}, snapshot_on_stop=True)
    assert Deadline(20).poll(lambda: len(world.rows) == len(world.workload.sent), 0.1)
    driver.stop_requests = 1
    world.join(driver)
    assert world.snapshots.stored


def _compact_batches(world):
    for deployed in world.chain:
        world.cluster.compact(deployed.batches_topic)


@scenario(False, True)
def rollback_after_compaction(has_snapshot, world):
    _age(world, has_snapshot=has_snapshot)
    world.send(4)
    world.crash("delivery.before-write", max_records_per_batch=2)
    _compact_batches(world)
    _check(world)
    world.replace()
    world.catch_up()
    assert [row["version"] for row in world.rows] == [1] * 12 + [2] * 4


@scenario("changelog", "snapshot", "local store")
def export_after_compaction(source, world):
    _age(world, has_snapshot=source == "snapshot")
    _compact_batches(world)
    changelog = world.cluster.partition(world.chain[0].changelog_topic, 0)
    if source != "changelog":
        changelog.trim(1)
    settings = world.machines["a" if source == "local store" else "b"]
    pages = stored_pages(world.chain, export_point(world.chain, settings), settings)
    found = {key.as_py(): value.as_py() for page in pages for key, value in zip(*page, strict=True)}
    assert found and found == stored_form(changelog, changelog.end)


@scenario("list", "get", "download")
def rollback_needs_a_snapshot_during_an_outage(request, world):
    world.deploy(files=True)
    world.send(2)
    _snapshot(world)
    world.send(4)
    world.crash("delivery.before-write")
    world.cluster.compact(world.chain[0].changelog_topic)
    _compact_batches(world)
    _check(world)
    world.replace()
    with patch.object(world.snapshots, request, side_effect=Unavailable("it is down")), raises(Unavailable, "is down"):
        world.drive()
    assert len(world.rows) == 2
    world.catch_up()
    assert [row["version"] for row in world.rows] == [1] * 2 + [2] * 4


@scenario(False, True)
def replaced_while_some_tasks_have_committed(has_files, world):
    """A Kafka sink has a part of the batch, so the version that began it writes the rest."""
    world.deploy(tasks=2, files=has_files)
    world.send()
    world.drive()
    count = len(world.rows)
    world.send()
    world.at("commit.before-begin", time.sleep, 5)
    world.at("commit.committed", kill)
    world.drive(store_servers=2)
    commits = [each for each in world.committed(world.chain[0].batches_topic) if each.key == b"position"]
    assert sorted(json.loads(each.value)["batch"] for each in commits) == [0, 0, 1]
    _compact_batches(world)
    world.replace()
    world.catch_up()
    assert [row["version"] for row in world.rows].count(2) == count * has_files


@scenario("same", "changed", "restored", "uncommitted")
def restart_with_variables(case, world):
    """They are restored during the rollback, or after the other ones have computed a batch that was only planned."""
    _leave_rows(world, point="driver.planned" if case == "uncommitted" else "delivery.before-write")
    world.workload.variables = "" if case == "same" else "other"
    if case in ("restored", "uncommitted"):
        world.crash("rewrite.between-stages" if case == "restored" else "delivery.before-write")
        world.workload.variables = ""
    world.catch_up()
    assert sum(REPEAT in plan["marks"] for plan in world.plans) == (case != "same")


@scenario()
def impossible_rollback(world):
    _leave_rows(world, max_records_per_batch=2)
    with raises(InvalidInput, "cannot compute them again"):
        _check(world, transactions=False)
    for harm in (
        partial(world.source.trim, 3),
        partial(world.source.truncate, 5),
        partial(world.cluster.compact, world.chain[0].changelog_topic),
        partial(world.edit_plans, floor=1),
        partial(world.edit_plans, rollback=None),
        partial(setattr, world.cluster.topics["in"], "topic_id", "recreated"),
    ):
        restore = backup(world.cluster)
        harm()
        with raises(InvalidInput, "cannot compute them again"):
            _check(world)
        restore()


@scenario()
def check_of_a_rollback_behind_an_open_transaction(world):
    _leave_rows(world, point="driver.before-done-commit")
    world.at("driver.before-done-commit", world.at, "EndTxn", lambda: world.driver.process.kill())
    world.drive()
    _check(world)
    assert not world.cluster.timeouts
    world.source.trim(3)
    with raises(InvalidInput, "cannot compute them again"):
        _check(world)


@scenario()
def interrupted_rollback_loses_its_history(world):
    _leave_rows(world)
    world.replace()
    world.crash("rewrite.between-stages")
    world.cluster.compact(world.chain[0].changelog_topic)
    with raises(OutOfReach, "rollforward reset"):
        world.drive()
    assert len(world.rows) == 2
    reset(world.chain[0], world.settings, world.metastore, Target("earliest"), dry_run=False)
    world.drive()
    assert sorted(row["number"] for row in world.rows[2:]) == list(range(6))


@scenario(0, 1)
def claim_of_an_earlier_release(is_written, world):
    """A replay of its batch finds the claim, and does not write it again: a crash could leave it empty."""
    _begin(world, 4)([])
    _begin(world, 5)([]) if is_written else _begin(world, 5)
    (key,) = (key for key in world.lake.stored if key.endswith(".json"))
    world.lake.put(key, b'{"version": 1, "owner": "p/q", "identity": "first", "batch": 5}')
    world.lake.put(key.replace("1.json", ".1.json.crc"), b"{}")
    world.faults.reached.clear()
    assert (_begin(world, 5) is None) == bool(is_written)
    assert not world.faults.reached["delivery.creating"]


@scenario(False, True)
def delivery_reports_its_rows(is_local, world):
    """One task delivers them, after the last batch of their trigger."""
    world.deploy(files=True)
    world.send(3)
    reports = []
    world.at("trigger.continued", lambda: reports.append(world.last_runs[-1].staged))
    with patch.object(DeliveryRunner, "is_local", is_local), patch.object(Lockstep, "_prefetch"):
        world.drive(max_records_per_batch=2)
    reports.append(world.last_runs[-1].staged)
    assert [(each.records, each.undecodable, each.by_spark) for each in reports] == [
        (0, 0, False),
        (3, 0, not is_local),
    ]
    assert len(world.last_runs[-1].task_metrics) == 1
