"""The tasks of all pipelines on a store server share its memory budget, and free it when their driver is gone."""

import random

import pyarrow as pa

from statestore.config import RocksConfig, ServerConfig
from statestore.server import file_cache
from statestore.server.hosted import HostedTasks
from statestore.server.service import StoreServer
from statestore.server.staging import EMIT_NOTHING, SCHEMA
from tests.support.task import TaskWorld
from tests.support.waiting import await_

BUDGET = 4 << 20
KEYS = pa.array([b"%06d" % number for number in range(1_500)])


def write(task, batch, keys):
    """Commit a random value of 1 kB for each key."""
    values = [(1).to_bytes(8) + random.Random(key.as_py()).randbytes(1_000) for key in keys]
    columns = [keys, values, *([each] * len(keys) for each in (1, EMIT_NOTHING, None, None))]
    staged = task.begin_stage(batch=batch, attempt=0, token=task.token)
    staged.add(pa.record_batch([pa.array(c, f.type) for c, f in zip(columns, SCHEMA, strict=True)], schema=SCHEMA))
    task.close_stage(staged)
    is_spilled = task.store.spilled
    assert task.commit(batch=batch, attempt=0, plan="p")
    assert values == task.read(keys)[0].to_pylist()
    return is_spilled


def largest_part(task):
    return max(task.metrics()["memory"].values())


def test_a_task_shrinks_while_another_pipelines_task_is_open(new_world, kafka, tmp_path):
    other, now = TaskWorld(kafka, f"{new_world.spec.pipeline}-other", tmp_path / "other", None), [0.0]
    config = ServerConfig("s", "unused", new_world.kafka, RocksConfig(), states=tmp_path, memory_bytes=BUDGET)
    hosted = HostedTasks(config, new_world.reader, None, clock=lambda: now[0])
    hosted.open(new_world.spec, new_world.start_driver())
    (task,) = hosted.all()
    assert not write(task, 0, KEYS[:300])
    # Memtables that exceed their part are flushed in the background.
    await_("the first share", lambda: largest_part(task) <= BUDGET / 8, 20, tail=lambda: str(task.metrics()))
    assert BUDGET / 16 < task.metrics()["memory"]["entry_cache"]

    hosted.open(other.spec, other.start_driver())
    hosted.share_memory()
    await_("the smaller share", lambda: largest_part(task) <= BUDGET / 16, 20)
    assert write(task, 1, KEYS[:300]) and write(task, 2, KEYS)
    await_("the flush", lambda: largest_part(task) <= BUDGET / 16, 20, tail=lambda: str(task.metrics()))

    now[0] = 61.0
    hosted.driver_seen(new_world.spec.pipeline)
    hosted.close_abandoned(60)
    assert [task] == hosted.all() and other.spec.folder.exists()
    hosted.share_memory()
    assert not write(task, 3, KEYS[:300])
    task.close()
    other.close()


def test_an_idle_task_gives_up_its_file_cache_when_the_disk_fills(new_world, tmp_path, monkeypatch):
    monkeypatch.setattr(file_cache, "_DISK_RESERVE_SHARE", 0)
    server = StoreServer(
        ServerConfig(
            "s", str(tmp_path / "s"), new_world.kafka, RocksConfig(entry_cache_bytes=1, file_cache_bytes=BUDGET)
        )
    )
    try:
        server._tasks.open(new_world.spec, new_world.start_driver())
        (task,) = server._tasks.all()
        write(task, 0, KEYS)
        files, values = task._store._files, task.read(KEYS)[0]
        assert files.disk_bytes > 1_500_000
        monkeypatch.setattr(file_cache, "_DISK_RESERVE_SHARE", 1)
        await_("the cache to give way", lambda: files.disk_bytes == 0, 20)
        assert values == task.read(KEYS)[0]
    finally:
        server.close_tasks()
        server.shutdown()
