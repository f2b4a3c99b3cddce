"""`rollforward run` of 61e590fc, which reads one wave of input per batch and is killed in the last one.

Usage: interrupted_driver.py PIPELINE PLAN REPORT. It runs against that release only, whose internals no longer change.

PLAN is a JSON file: {"waves": [{topic: [end offset of each partition]}], "stops": {query: position of a stage}}. In the
last wave, that stage commits only its even-numbered tasks. If it is a sink, it writes the batch and does not record
that. The process is killed when every query has got that far. A failpoint cannot do this: it fires for one query.
"""

import json
import os
import signal
import sys
import threading
from functools import partial
from pathlib import Path

from ops.cli.main import app
from pipelines.driver.chain import Chain
from pipelines.driver.stage import StageDriver
from statestore.log.batch_log import slot_of

pipeline, plan, report = sys.argv[1], json.loads(Path(sys.argv[2]).read_text()), Path(sys.argv[3])
run, stopping, interrupted, lock = StageDriver.run, set(), {}, threading.Lock()


def ends_of_next_wave(self):
    first = self.stages[0]
    topics = [each.topic for each in first.stage.inputs]
    waves = [
        {slot_of(at, partition): end for at, topic in enumerate(topics) for partition, end in enumerate(wave[topic])}
        for wave in plan["waves"]
    ]
    ends = next(ends for ends in waves if any(end > first.intake.ends.get(slot, 0) for slot, end in ends.items()))
    if ends is waves[-1]:
        stopping.add(self.stages[plan["stops"][self.name]])
    return ends


def interrupt(driver, planned, staged):
    for result in staged.results:
        if result.task % 2 == 0:
            driver.tasks._commit(planned, result)
    with lock:
        interrupted[driver.stage.query] = {
            "batch": planned.batch,
            "rows": staged.records,
            "staged_tasks": sorted(result.task for result in staged.results),
        }
        if len(interrupted) == len(plan["stops"]):
            report.write_text(json.dumps(interrupted))
            os.kill(os.getpid(), signal.SIGKILL)
    threading.Event().wait()


def run_or_interrupt(self, planned, before_commit=lambda _staged: None):
    return run(self, planned, partial(interrupt, self, planned) if self in stopping else before_commit)


Chain._stable_ends, StageDriver.run = ends_of_next_wave, run_or_interrupt
app(["run", pipeline])
