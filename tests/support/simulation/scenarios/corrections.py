"""Batches without new input take the same path as others: replayed dead letters, and the corrections of a backfill."""

import json
import time

from pipelines.config import names
from pipelines.sources.replays import Address
from statestore.errors import Unavailable
from statestore.log.batch_log import Recompute
from tests.support.simulation.metastore import NAME
from tests.support.simulation.scenarios.world import raises, scenario


@scenario()
def replayed_dead_letters(world):
    """One correction is as bad as its record. It must not stop even a query that stops at bad records."""
    world.deploy()
    world.send(1)
    world.workload.send_poison()
    world.workload.send_poison()
    for _ in range(3):
        with raises(Unavailable, "poison"):
            world.drive(on_error="stop", batch_attempts=2)
    assert {plan["ranges"][0]["end"] for plan in world.plans} == {3}
    world.catch_up()
    topic = names.replay_topic(NAME)
    world.cluster.create(topic, 1, {})
    corrected = json.dumps(world.workload.sent[0].fields | {"number": 1}).encode()
    for offset, value in enumerate([corrected, b"poison"], 1):
        address = Address("", offset, "q", world.chain[0].identity, "in", 0, offset)
        world.cluster.partition(topic, 0).append([(b"k0", value, 1, [address.header()])], None)
    world.crash("driver.all-committed", on_error="stop")
    replay = world.plans[-1]["batch"]
    for _ in range(2):
        world.send(1)
        world.join(world.start({"until_end": True}))
    assert [(row["number"], row["count"]) for row in world.rows] == [(0, 1), (1, 2), (3, 3), (4, 4)]
    assert world.plans[-1]["floor"] == replay


@scenario()
def corrections_reach_their_stages(world):
    world.deploy(stages=2)
    world.send(1)
    driver = world.start({})
    time.sleep(2)
    corrections = {(at, 0): lambda context, at=at: context.notes.update(corrected=at) for at in range(2)}
    driver.queries[0].lockstep.run_corrections(Recompute("request", 0, 1, ()), corrections)
    for at, deployed in enumerate(world.chain):
        commit = json.loads(world.cluster.partition(deployed.batches_topic, 0).entries[-1].value)
        assert commit["notes"]["corrected"] == at
