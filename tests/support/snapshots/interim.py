"""A task whose replay is always too slow, so that every batch gets a snapshot."""

from unittest.mock import Mock

from statestore.config import SnapshotConfig
from statestore.server.snapshotter import Snapshotter


def schedule(world, **settings):
    """Open the task. Returns a function that commits a batch every 100 seconds."""
    world.open()
    config, clock = SnapshotConfig(world.config.objects, **settings), Mock(return_value=0.0)
    estimates = Mock(replay_s=Mock(return_value=1000.0))
    world.snapshotter = Snapshotter(config, lambda: [world.running], clock=clock, estimates=estimates)

    def run(batches):
        for _ in range(batches):
            world.finish(world.commit({b"k": b"%d" % (world.running.committed_batch + 1)}))
            for _ in range(2):
                world.snapshotter.take_due()
            clock.return_value += 100

    return run
