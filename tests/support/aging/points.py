"""The restore points of an old pipeline."""

from dataclasses import replace

from pipelines.metastore.deploy import deployed_chains, log_of
from pipelines.reads.as_of import point_store
from statestore.runtime.clock import now_ms
from statestore.snapshots.points import INTERVAL
from tests.support.aging.snapshots import BATCH_MS, BATCHES_PER_SNAPSHOT, OFFSETS_PER_BATCH


def write_points(settings, row):
    """After `make_old`, replace the points of each query on the engine by one for each of its new snapshots."""
    for stages in deployed_chains(row).values():
        store, now = point_store(stages[0], settings), now_ms()
        real, done = store.newest(), log_of(stages[0], settings).done()
        store.objects.delete([entry.key for entry in store.entries()])
        for batch in range(done, real.batch, -BATCHES_PER_SNAPSHOT):
            moved = tuple(_at_batch(*pair, batch) for pair in zip(stages, real.stages, strict=True))
            store.put(replace(real, at_ms=now - (done - batch) * BATCH_MS, batch=batch, reason=INTERVAL, stages=moved))


def _at_batch(deployed, point, batch):
    if deployed.stage.stateless:
        return replace(point, batch=batch)
    added = (batch - point.batch) * OFFSETS_PER_BATCH
    tasks = tuple(replace(task, batch=batch, offset=task.offset + added) for task in point.tasks)
    return replace(point, batch=batch, tasks=tasks)
