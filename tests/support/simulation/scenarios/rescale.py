"""A rescale succeeds, is interrupted, or must be rejected. Either way the pipeline goes on, and nothing is left over."""

import json
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pyarrow as pa

from ops.actions.rescale import RescalePlan, rescale
from pipelines.admin import generation
from pipelines.admin.rescale import Rescaled
from pipelines.metastore.statement import start_pipeline
from statestore.errors import Fenced, InvalidInput, InvariantBroken, TaskCorrupted, Unavailable, Unrecoverable
from statestore.layouts import timestamped
from statestore.local.directories import OWNER, corruption_marker, staging_folder
from statestore.log.batch_log import Done, Planned
from statestore.server import task_store
from statestore.server.state_load import StateLoad
from tests.support.simulation.clients import LOST_REPLY
from tests.support.simulation.epilogues import delete_an_entry
from tests.support.simulation.operations import connect_commands
from tests.support.simulation.programs import Driver, Program
from tests.support.simulation.scenarios.world import Sums, kill, raises, scenario, throw
from tests.support.simulation.workloads.operators import NEWEST


def _deploy(world, tasks=1, **shape):
    def start(_settings, metastore, name, **_):
        metastore.execute(start_pipeline(name))

    connect_commands(world.metastore, SimpleNamespace(start=start, end_running=lambda *_: None))
    world.deploy(tasks, **shape)
    world.send()


def _rescale(world, tasks, row=None, change=lambda stage: stage, **settings):
    stages = [each.stage for each in world.chain]
    plan = {} if stages[0].tasks == tasks else {"q": list(map(change, world.workload.rescaled(stages, tasks)))}
    settings = world.settings.model_copy(update=settings)
    return rescale(settings, world.metastore, row or world.metastore.row, RescalePlan(plan)).queries


def _require_tidy(world, tasks):
    row, states = world.metastore.row, world.settings.states
    assert (row.desired, world.chain[0].stage.tasks) == ("running", tasks) and not row.next_queries
    assert {name for name in world.cluster.topics if "changelog" in name} == {
        each.changelog_topic for each in world.chain
    }
    stores = {spec.folder for each in world.chain for spec in each.task_specs(states)}
    assert {file.parent for file in states.rglob("CURRENT")} == stores
    left = {path for folder in stores for path in folder.parent.iterdir() if path.name[0].isdigit()}
    assert left <= {*stores, *(folder.with_name(folder.name + OWNER) for folder in stores)}, left
    assert not list(states.glob("*/.generation-*"))


def _checking_ranges(stage):
    """Have the rerouting first read a range of each old task, as that of a join does."""

    def run(tasks, following, new):
        assert bool(following) == stage.stage.output.internal
        for task in tasks:
            keys = [key for page, _ in task.pages() for key in page.to_pylist()]
            if len(keys) > 1:
                assert [key for page, _ in task.pages(None, keys[-1]) for key in page.to_pylist()] == keys[:-1]
        stage.rerouting.run(tasks, following, new)

    return replace(stage, rerouting=SimpleNamespace(run=run))


@scenario((1, 2), (2, 1))
def rescale_of_two_stages(counts, world):
    before, after = counts
    _deploy(world, before, stages=2)
    world.drive()
    moved = _rescale(world, after, change=_checking_ranges)
    entries = sum(len(world.committed(each.changelog_topic)) for each in world.chain)
    assert moved == [Rescaled("q", before, after, entries, 0)]
    _require_tidy(world, after)
    world.faults.reached.clear()
    world.send()
    world.catch_up()
    assert not world.faults.reached.keys() & {"recover.before-replay", "load.built"}


@scenario()
def rescale_before_the_first_batch(world):
    _deploy(world, files=True)
    _rescale(world, 2)
    world.catch_up()


@scenario("generation.retired", "generation.switched")
def killed_rescale(point, world):
    _deploy(world, 2)
    world.drive()
    definition = world.metastore.row, world.metastore.body
    world.at(point, kill)
    world.join(Program(world.settings, lambda _: _rescale(world, 1)))
    with raises(Fenced):
        world.join(Driver(world, world.settings, *definition, {"once": True}))
    _rescale(world, 1)
    _require_tidy(world, 1)
    world.send()
    world.catch_up()


@scenario()
def rejected_rescales(world):
    def rejected(error, **options):
        with raises(error):
            _rescale(world, 2, **options)
        _require_tidy(world, 1)

    def lose_an_entry():
        changelog = [topic for name, topic in world.cluster.topics.items() if "changelog" in name][-1]
        next(each for each in changelog.partitions if each.entries).entries.pop()

    _deploy(world)
    world.crash("driver.all-committed")
    rejected(Unavailable)
    world.drive()
    rejected(InvalidInput, transactions=False)
    rejected(InvalidInput, row=replace(world.metastore.row, origin="original"))
    with patch.object(world.cluster.topics[world.chain[0].batches_topic], "topic_id", "recreated"):
        rejected(Unrecoverable)
    execute = generation.execute
    with patch.object(generation, "execute", lambda *given: throw(Unavailable("no reply"), execute(*given))):
        rejected(Unavailable)
    world.at("generation.loaded", lose_an_entry)
    rejected(InvariantBroken)
    assert delete_an_entry(world.chain[0].task_specs(world.settings.states)[0], 0)
    rejected(TaskCorrupted)


@scenario()
def driver_overtakes_a_rescale(world):
    """Its commit record must not make the rescale's store look corrupt."""
    _deploy(world)
    world.drive()
    world.send()
    definition = world.metastore.row, world.metastore.body
    world.at("rewrite.opened", lambda: world.join(Driver(world, world.machines["b"], *definition, {"once": True})))
    with raises(Fenced):
        _rescale(world, 2)
    world.catch_up()


@scenario()
def two_rescales_begin_at_once(world):
    _deploy(world)
    execute = generation.execute
    with patch.object(generation, "execute", lambda *given: [execute(*given), execute(*given)][0]), raises(Unavailable):
        _rescale(world, 2)
    assert not world.faults.reached["InitProducerId"]


@scenario()
def load_of_unusual_entries(world):
    world.deploy()
    specs = world.chain[0].task_specs(world.settings.states)
    with closing(StateLoad(world.settings.kafka_config(), "loader", specs, transaction_bytes=1)) as load:
        load.write(0, *[pa.array([], pa.binary())] * 2)
        with raises(InvariantBroken):
            load.write(0, pa.array([b"a"]), pa.array([None], pa.binary()))
        world.faults.fates = {"EndTxn": [LOST_REPLY]}
        load.write(0, pa.array([b"a", b"b", b"c"]), pa.array([timestamped.pack(b"v", at) for at in (0, 1, 5)]))
        assert [entry.time_ms for entry in world.committed(specs[0].store.changelog_topic)] == [1, 1, 5]
        load.finish(Planned(0, "", ()), Done(0), [None], [{}], {})
        load.verify(0)
    with closing(StateLoad(world.settings.kafka_config(), "loader", specs)) as load:
        load.write(0, pa.array([b"e"]), pa.array([timestamped.pack(b"v", 1)]))
        world.at("generation.positions-sent", throw, Unavailable("interrupted"))
        with raises(Unavailable):
            load.finish(Planned(0, "", ()), Done(0), [None], [{}], {})
    assert world.cluster.is_quiet, "a failed load has left its transaction open"


@scenario()
def rescale_leaves_expired_windows_behind(world):
    """A batch deletes only some of them, so the old store still has the rest."""
    task_store.EXPIRED_PER_BATCH = 1
    _deploy(world, workload=Sums)
    world.drive()
    world.workload.skip(minutes=10)
    world.send(1)
    world.drive()
    changelog = world.cluster.partition(world.chain[0].changelog_topic, 0)
    assert len(changelog.table(changelog.end)) > 1
    read = []

    def counting(stage):
        """The SQL route would drop them too."""

        def run(tasks, following, new):
            read.extend(len(keys) for task in tasks for keys, _ in task.pages())
            stage.rerouting.run(tasks, following, new)

        return replace(stage, rerouting=SimpleNamespace(run=run))

    (moved,) = _rescale(world, 2, change=counting)
    assert sum(read) == moved.entries == len(world.committed(world.chain[0].changelog_topic)) == 1
    world.send(1)
    world.drive()
    assert world.rows[-1]["TOTAL"] == 2


@scenario()
def rescale_replaces_what_a_recovery_has_left(world):
    def litter():
        for spec in specs:
            corruption_marker(spec.folder).touch()
            (staging_folder(spec.folder) / "part").mkdir(parents=True)

    _deploy(world, 2)
    world.drive()
    specs, notes = world.chain[0].task_specs(world.settings.states), world.last_runs[0].task_metrics[0]["notes"]
    world.at("generation.switched", litter)
    stages = world.workload.rescaled([each.stage for each in world.chain], 1)
    rescale(world.settings, world.metastore, world.metastore.row, RescalePlan({"q": stages}, {"partitions": 1}))
    _require_tidy(world, 1)
    assert world.metastore.row.script["partitions"] == 1
    (commit,) = world.cluster.partition(world.chain[0].batches_topic, 0).entries
    assert json.loads(commit.value)["notes"][NEWEST] == notes[NEWEST]


@scenario()
def stores_of_a_pool_are_not_installed_here(world):
    _deploy(world)
    world.drive()
    _rescale(world, 2, store_server_addresses=("pool:1",))
    assert not list(world.settings.states.rglob("CURRENT"))
