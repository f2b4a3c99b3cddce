"""Short endings that test a safeguard against something other than a crash."""

import json
from contextlib import closing

from ops.actions.rescale import RescalePlan, rescale
from statestore.config import RocksConfig
from statestore.local.checkpoint import TaskDatabase
from statestore.local.placement import Placement
from tests.support.simulation.file_sink import delivered
from tests.support.simulation.programs import Program
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.trace import require, require_equal
from tests.support.simulation.workloads.base import KEYS


def foreign_claim(history):
    """Another query, or a later batch of this one, has claimed the sink's folder. Nothing more may be written."""
    history.kill_all()
    stored, before = history.lake.stored, delivered(history.lake)
    change = SCHEDULER.random.choice([{"owner": "another"}, {"batch": 10**6}])
    if claims := [key for key, (body, _) in stored.items() if "/writer/" in key and body]:
        history.faults.count("foreign claim on the sink")
        stored[claims[-1]] = json.dumps(json.loads(stored[claims[-1]][0]) | change).encode(), 0
        history.workload.send([0])
        failures = history.trace.logged["query failed"]
        history.wait(4, until=lambda: history.trace.logged["query failed"] > failures)
        require_equal(delivered(history.lake), before, "the files in a folder that another has claimed")


def changed_store(history):
    """A store has lost an entry without any error. A rescale must not carry that into the changelog."""
    log, row = history.ledger.chain[0], history.metastore.row
    history.kill_all()
    settings = log.owner.settings
    spec = SCHEDULER.random.choice(log.deployed.task_specs(settings.states))
    if history.faults.has_damaged or not delete_an_entry(spec, log.batch_of(spec.number)):
        return
    history.faults.count("silently changed store")
    stages = [each.deployed.stage for each in history.ledger.chain]
    plan = RescalePlan({"q": history.workload.rescaled(stages, spec.tasks % 2 + 1)})
    command = Program(settings, lambda _: rescale(settings, history.metastore, row, plan))
    while not command.has_exited:
        SCHEDULER.sleep(0.1)
    require(command.error is not None, "a store that differs from its checksum was rescaled")


def delete_an_entry(spec, batch):
    placement = Placement(spec.store)
    with closing(TaskDatabase(spec.folder, [spec.store.name], RocksConfig())) as store:
        keys, checkpoint = [key for key, _ in placement.scan(store.database)], store.checkpoint()
        store.database.write(placement.placed((key, None) for key in keys[:1]))
        return bool(keys) and checkpoint is not None and checkpoint.batch == batch


def accepted_loss(history):
    """Retention deletes some input of a planned batch, and the user accepts that. The rest must be processed."""
    log, workload = history.ledger.chain[0], history.workload
    workload.send(range(KEYS))
    history.faults.kill_at(history.supervisor.driver, ["driver.planned"])
    history.kill_all()
    if max(log.done["batch"], *map(log.batch_of, range(log.deployed.stage.tasks))) < log.planned["batch"]:
        history.faults.count("accepted loss of input")
        history.machines[:] = [each.model_copy(update={"accept_loss": True}) for each in history.machines]
        for each in log.planned["ranges"]:
            number, start = each["partition"], (each["start"] + each["end"]) // 2
            history.cluster.partition("in", number).trim(start)
            workload.lost |= set(workload.between({number: each["start"]}, {number: start}))
            each["start"] = start
        history.audits.accept_topics()
    history.catch_up()
