"""The records and the time of each trigger. They decide which rows are late, and what a processor is called with."""

import time
from itertools import pairwise
from unittest.mock import patch

from pipelines.metastore.statement import start_pipeline
from pipelines.plan.stage import FIRST_TRIGGER
from pipelines.sources import batch_sizer
from pipelines.sources.inputs import StageSources
from statestore.errors import Unrecoverable
from tests.support.simulation.cluster import Partition
from tests.support.simulation.metastore import NAME
from tests.support.simulation.scenarios.world import raises, scenario
from tests.support.simulation.workloads.sql import Copies


def _ends(world):
    """The end offset of each trigger, by its number."""
    return {plan["marks"]["trigger"]: plan["trigger_ends"]["0"] for plan in world.plans}


@scenario()
def limited_triggers(world):
    world.deploy(trigger_records=3)
    world.join(world.start({"until_end": True}))
    world.send()
    world.catch_up(max_records_per_batch=2)
    world.send()
    world.drive()
    assert _ends(world) == {0: 0, 1: 3, 2: 6, 3: 12}, _ends(world)


@scenario()
def first_trigger_repeats_that_of_spark(world):
    world.deploy(definition={FIRST_TRIGGER: {"0": 2}})
    world.send()
    world.catch_up()
    assert _ends(world) == {0: 2, 1: 6}, _ends(world)


@scenario()
def triggers_keep_their_interval(world):
    """One poll of the source begins before a trigger is due, and ends after that."""

    def poll(sources, stable_ends=StageSources.stable_ends):
        if 1 < time.monotonic() < 2:
            time.sleep(2.1 - time.monotonic())
        world.send(1)
        return stable_ends(sources)

    world.deploy(interval_s=2)
    world.start({})
    with patch.object(StageSources, "stable_ends", poll):
        time.sleep(5)
    times = sorted({plan["processing_ms"] for plan in world.plans})
    assert [later // 1000 - earlier // 1000 for earlier, later in pairwise(times)] == [2, 2], times


@scenario(False, True)
def only_a_processor_gets_a_trigger_in_one_batch(has_processor, world):
    world.deploy(files=True)
    world.workload.has_processor = has_processor
    world.send(4)
    with patch.object(batch_sizer, "_FIRST_RECORDS", 2):
        world.drive()
    assert (len(world.plans) == 1) == has_processor


@scenario()
def split_trigger_of_an_earlier_release(world):
    """Its plans have no end offsets, so it takes all input."""
    world.deploy(files=True)
    world.send(4)
    world.crash("trigger.continued", max_records_per_batch=2)
    world.edit_plans(trigger_ends=None)
    world.drive()
    assert len(world.rows) == 4


@scenario()
def source_gains_a_partition_and_loses_old_records(world):
    """The first trigger begins at the log start, but a later partition must be read from its first record."""
    world.deploy()
    world.send(2)
    world.source.trim(1)
    world.drive()
    assert [row["number"] for row in world.rows] == [1]
    added = Partition()
    added.append([(b"k0", world.workload.sent[0].value, 1, None)], None)
    world.cluster.topics["in"].partitions.append(added)
    with patch.object(added, "start", 1), raises(Unrecoverable):
        world.drive()
    world.drive()
    assert [row["number"] for row in world.rows] == [1, 0]


@scenario()
def sql_sink_keeps_its_interval(world):
    world.workload = Copies(world)
    world.metastore.execute(world.workload.deployment(1, 1))
    world.metastore.execute(start_pipeline(NAME))
    world.start({}, batch_interval_s=0.3)
    for _ in range(8):
        world.send(2)
        time.sleep(0.4)
    plans = [entry for entry in world.committed(world.chain[-1].batches_topic) if entry.key == b"planned"]
    assert min(later.time_ms - earlier.time_ms for earlier, later in pairwise(plans)) > 900
