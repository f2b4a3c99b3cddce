"""Reset, rewind and the read-only commands, on a script's query with two inputs and two stages."""

from base64 import b64encode
from contextlib import closing
from functools import partial

import pytest

from ops.actions.archive import source_topics
from ops.actions.backfill import periods_of
from ops.actions.past import recover_all_at
from ops.actions.recovery_plans import plans_of
from ops.actions.reset import reset_all
from ops.actions.verification import verify_pipeline
from ops.doctor.kafka import pipelines as doctor_findings
from ops.observability.health import table_findings
from pipelines.admin.clone import clone
from pipelines.admin.reset import Target
from pipelines.engine.runners import ProgramRunner
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.drift import find_drift
from pipelines.metastore.embedded import execute, metastore
from pipelines.metastore.registry import BatchRow, Registry
from pipelines.metastore.statement import Job, deploy_job, drop_pipeline
from pipelines.scripts.deployment.bundle import MAIN, Bundle
from pipelines.scripts.deployment.definition import ROLLFORWARD, QueryRecord, Script
from statestore import failpoints
from statestore.errors import InvalidInput, InvariantBroken
from statestore.log.batch_log import slot_of
from tests.support.chains import ChainWorld, Killed, services_of, two_stages


def quiet(*_):
    pass


class Deployed(ChainWorld):
    def deploy_as(self, name, mode="append"):
        stages = two_stages(name, self.sources, f"{name}-out")
        query = QueryRecord(
            "q",
            ROLLFORWARD,
            "",
            "",
            f"kafka {name}-out",
            "",
            "",
            tuple(self.sources),
            f"{name}-out",
            mode,
            stages=("q_1", "q"),
        )
        bundle = Bundle({MAIN: b""}, (), "/job.py", "/", {})
        script = Script("job.py", bundle.fingerprint, queries=(query,)).to_json()
        job = Job(script, tuple(stage for stage, _ in stages), b64encode(bundle.packed()).decode())
        execute(deploy_job(name, job), self.settings)
        return self.deployed(name)

    def deployed(self, name):
        row, stages = self.registry.pipeline(name), two_stages(name, self.sources, f"{name}-out")
        runners = [ProgramRunner(stage, program) for stage, program in stages]
        return row, list(zip(deployed_stages(row), runners, strict=True))

    def release_stores(self):
        self.services.servers.close()
        self.services = services_of(self.settings, self.name)

    def batch(self, first, second):
        self.send(first)
        self.send(second, source=1)
        self.run()

    def seen(self):
        return sum(task["notes"].get("seen", 0) for task in self.services.servers.task_metrics("q"))


@pytest.fixture
def world(settings, unique, monkeypatch):
    found = Deployed(settings, unique, monkeypatch)
    found.registry = Registry(settings.metastore)
    found.row, found.stages = found.deploy_as(unique)
    found.batch("a a", "a")
    found.batch("a", "b b")
    yield found
    found.close()
    found.registry.close()


def test_an_interrupted_reset_stops_the_query_until_it_is_repeated(world):
    world.release_stores()
    arguments = world.registry, world.settings, world.name, "q", Target(offsets={slot_of(1, 0): 2})
    failpoints.arm(world.points, "rewrite.between-stages")
    with pytest.raises(Killed):
        reset_all(*arguments, dry_run=False)
    with pytest.raises(InvariantBroken, match=r"out of step.*run it again"):
        world.run()
    world.release_stores()
    (done,) = reset_all(*arguments, dry_run=False)
    assert ("q", {"0": 0, "1": 0, "1:0": 2, "1:1": 0}, 4) == (done.query, done.offsets, done.again)
    world.run()
    assert (["a=3", "a=3", "a=4", "b=1", "b=2"], 4) == (world.results(), world.seen())


def test_a_reset_leaves_a_scripts_sink_topic_as_it_is(settings, unique, monkeypatch):
    world = Deployed(settings, unique, monkeypatch)
    with closing(world), closing(Registry(settings.metastore)) as registry:
        world.registry = registry
        _, world.stages = world.deploy_as(unique, "update")
        world.batch("a b", "a")
        world.release_stores()
        before = world.records()
        reset_all(registry, world.settings, unique, None, Target("earliest"), dry_run=False)
        assert before and before == world.records()


def test_a_rewind_restores_the_stores_notes_and_offsets_of_all_stages(world):
    world.release_stores()
    (done,) = recover_all_at(
        world.registry, world.settings, world.name, None, batch=0, at_ms=None, dry_run=False, on_progress=quiet
    )
    assert (0, 2, 3) == (done.batch, done.as_batch, done.offsets_again)
    world.run()
    assert (["a=3", "a=4", "a=4", "b=2", "b=2"], 6) == (world.results(), world.seen())


def test_a_clone_has_one_batch_in_all_stages_though_it_was_interrupted(world):
    name = f"{world.name}_copy"
    make = partial(clone, world.row, name, world.settings, world.registry, batch=None, at_ms=None)
    with pytest.raises(InvalidInput, match="would write where the original does"):
        make()
    failpoints.arm(world.points, "clone.marked", passes=1)
    with pytest.raises(Killed):
        make(destinations={world.output: f"{name}-out"})
    world.batch("a", "b")
    with pytest.raises(InvalidInput, match="already exists with other destinations"):
        make(destinations={world.output: f"{name}-other"})
    (done,) = make(destinations={world.output: f"{name}-out"})
    assert ("q", 1) == (done.query, done.batch)
    world.name, world.stages, world.output = name, world.deployed(name)[1], f"{name}-out"
    world.release_stores()
    world.run()
    assert (["a=5", "b=3"], 8) == (world.results(), world.seen())


def test_read_only_commands_cover_every_stage_and_drop_deletes_the_internal_topic(world):
    settings, registry, name = world.settings, world.registry, world.name
    registry.add_batch(BatchRow(pipeline=name, finished_at=1.0, **vars(world.done[-1])))
    world.send("c d e", source=1)
    health = table_findings(settings, registry, name, world.stages[1][0].stage.query)
    assert [] == [finding.error for finding in health if finding.error]
    assert [3.0] == [finding.value for finding in health if finding.check == "lag"]
    assert world.sources == source_topics(registry, name)
    assert ["q_1-0", "q_1-1", "q-0", "q-1"] == [plan["task"] for plan in plans_of(world.row, settings, quiet)]
    assert verify_pipeline(world.row, settings, quiet, percent=100).passed
    told = str(list(doctor_findings(settings, world.admin)))
    assert all(f"{topic} keeps records" in told for topic in world.sources) and "missing" not in told
    with metastore(settings) as opened:
        assert [] == [finding.text for finding in find_drift(opened, settings) if finding.pipeline == name]
    with pytest.raises(InvalidInput, match="can be backfilled"):
        periods_of(registry, name, None)
    world.release_stores()
    execute(drop_pipeline(name), settings)
    left = {topic for topic in world.admin.topics() if topic.startswith(f"{name}-")}
    assert {*world.sources, world.output} == left
