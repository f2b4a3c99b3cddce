"""A store that a released server wrote stays on its server, and opens without a restore."""

import subprocess
import sys
from contextlib import closing

import pyarrow as pa
import pytest

from pipelines.driver.servers.supervisor import StoreServers
from statestore.server.client import StoreClient
from statestore.server.staging import EMIT_NOTHING, SCHEMA
from tests.support.pipeline import settings_for
from tests.support.server_pool import Pool
from tests.support.task import TaskWorld
from tests.support.upgrade.installation import SECOND_RELEASE, cached_release
from tests.support.waiting import await_

VALUE = (1).to_bytes(8) + b"released"


def read(client, epoch, batch):
    reading = client.read("q-0", epoch=epoch, batch=batch)
    found = reading.states(pa.array([b"key"]))
    reading.close()
    return found


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_released_servers_store_is_opened_where_it_is(kafka, unique, tmp_path, monkeypatch):
    world = TaskWorld(kafka, unique, tmp_path / "driver", None)
    spec, code = world.spec, cached_release(SECOND_RELEASE)
    with closing(Pool(settings_for(tmp_path / "home", kafka), tmp_path, 2, monkeypatch)) as pool:
        # Not the server that a task without a store would get.
        pool.serve(0, 1)
        with closing(StoreServers.of(spec.pipeline, pool.settings)) as servers:
            servers.assign([spec], world.start_driver())
            servers.ensure("start")
            number = 1 - pool.addresses.index(*servers.sockets("q"))
        address = pool.addresses[number]
        pool.servers[number].kill()
        pool.servers[number].wait()

        command = [
            sys.executable,
            "-m",
            "pipelines.store_server",
            "--listen",
            address,
            "--states",
            pool.folders[number],
        ]
        environment = {**pool.environment, "PYTHONPATH": str(code)}
        released = pool.servers[number] = subprocess.Popen(command, cwd=code, env=environment)
        await_("the released server", lambda: "earlier release" in pool.member(number).error)
        with StoreClient(address, pipeline=spec.pipeline) as client:
            epoch = world.start_driver()
            client.open_task(spec, epoch)
            writing = client.write("q-0", epoch=epoch, batch=0, attempt=0, token=read(client, epoch, 0)[1])
            row = zip((b"key", VALUE, 1, EMIT_NOTHING, None, None), SCHEMA, strict=True)
            writing.add(pa.record_batch([pa.array([value], field.type) for value, field in row], schema=SCHEMA))
            writing.close()
            client.commit("q-0", epoch=epoch, batch=0, attempt=0, plan="p", ends={})
        released.terminate()
        released.wait(30)

        pool.serve(number)
        with closing(StoreServers.of(spec.pipeline, pool.settings)) as servers:
            epoch, opened = world.start_driver(), []
            servers.on_opened = lambda _cause, report: opened.append((report["way"], report["batch"]))
            servers.assign([spec], epoch)
            servers.ensure("start")
            assert ((address,), [("nothing", 0)]) == (servers.sockets("q"), opened)
            with StoreClient(address, pipeline=spec.pipeline) as client:
                assert [VALUE] == read(client, epoch, 1)[0].to_pylist()
