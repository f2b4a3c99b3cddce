"""Real heartbeats of the pipeline `shop`, without the drivers that would send them."""

import pytest

from pipelines.driver.heartbeat import Heartbeat
from tests.support.waiting import await_


@pytest.fixture
def start(world):
    """Starts the heartbeat of a running driver. `progressed` has each query's `has_progressed`, and `report` the rest."""
    world.deploy("shop", desired="running")
    started = []

    def start(progressed, revision=2, report=None, **callbacks):
        def progress():
            queries = [{"query": name, "has_progressed": has} for name, has in progressed.items()]
            return {"queries": queries, **(report or {})}

        heartbeat = Heartbeat(
            *("shop", world.registry, lambda: ("running", []), lambda: None),
            deployed_at=world.registry.pipeline("shop").deployed_at,
            revision=revision,
            progress=progress,
            **callbacks,
        )
        started.append(heartbeat)
        heartbeat.start(metrics_port=None)
        heartbeat.beat_now()
        await_("a heartbeat", lambda: world.registry.driver("shop").state == "running")
        return heartbeat

    yield start
    for heartbeat in started:
        heartbeat.end("stopped", "")


def beat(world, heartbeat):
    """Wait for a heartbeat that has begun after this call."""
    for _ in range(2):
        last = world.registry.driver("shop").heartbeat_at
        heartbeat.beat_now()
        await_("a heartbeat", lambda last=last: world.registry.driver("shop").heartbeat_at > last)
