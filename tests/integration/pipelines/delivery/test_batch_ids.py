"""What a sink is told about each batch, through kills, a rewind, a reset and a new deployment."""

from contextlib import closing

from ops.actions.past import recover_all_at
from ops.actions.reset import reset_all
from pipelines.admin.reset import Target
from pipelines.delivery.stage import DeliveryRunner, delivery_stage
from pipelines.engine.runners import ProgramRunner
from pipelines.formats.internal import decode_rows
from pipelines.metastore.deploy import deployed_stages
from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, deploy_job, drop_pipeline
from pipelines.tables.batch import SinkFailed
from tests.support.chains import ChainWorld, services_of, two_stages


class Recorder:
    def __init__(self):
        self.calls, self.failures = [], 0

    def write(self, delivery):
        rows = [rows for each in delivery.parts for rows in decode_rows(each.part.records())]
        words = sorted(word.decode() for each in rows for word in each["__key"].to_pylist())
        self.calls.append((delivery.identity, delivery.batch_id, "".join(words)))
        if self.failures:
            self.failures -= 1
            raise SinkFailed("not yet")
        return len(words)

    def cancel(self):
        pass

    def close(self):
        pass


def test_an_identity_and_a_batch_id_always_name_the_same_rows(settings, unique, monkeypatch):
    with closing(ChainWorld(settings, unique, monkeypatch)) as world, closing(Registry(settings.metastore)) as registry:
        (first, program), _ = two_stages(unique, world.sources, world.output)
        last, sink = delivery_stage(first, first_batch=100), Recorder()

        def deploy():
            query = {"name": "q", "topic": "", "topics": world.sources}
            script = {"file": "job.py", "code": "0" * 64, "packages": [], "queries": [query]}
            execute(deploy_job(unique, Job(script, (first, last))), world.settings)
            runners = [ProgramRunner(first, program), DeliveryRunner(last, sink)]
            runners[1].is_local = True
            world.stages = list(zip(deployed_stages(registry.pipeline(unique)), runners, strict=True))

        def release_stores():
            world.services.servers.close()
            world.services = services_of(world.settings, unique)

        deploy()
        world.send("a b")
        world.run_killed("delivery.written")
        world.send("c d")
        sink.failures = 1
        world.run()
        release_stores()
        recover_all_at(
            registry, world.settings, unique, None, batch=0, at_ms=None, dry_run=False, on_progress=lambda *_: None
        )
        world.run()
        release_stores()
        reset_all(registry, world.settings, unique, "q", Target("earliest"), dry_run=False)
        world.run()
        release_stores()
        execute(drop_pipeline(unique), world.settings)
        deploy()
        world.run()
    identities = [identity for identity, _, _ in sink.calls]
    assert [*[(100, "ab")] * 3, (101, "cd"), (103, "cd"), (105, "abcd"), (100, "abcd")] == [c[1:] for c in sink.calls]
    assert len(set(identities[:-1])) == 1 and identities[-1] != identities[0]
