"""`rollforward run` of the release, with the input and the moment of its death under the test's control.

Usage: gated_driver.py PIPELINE GATE. This script runs against the release only, whose internals no longer change.

GATE is a JSON file: {"ends": {topic: {partition: offset}}, "crash": bool}. Queries read up to `ends`, so each wave of
input becomes one batch. With `crash`, only the even-numbered tasks of each query commit, and the process is killed
when every query has got that far. A failpoint cannot do this: tasks commit concurrently, and it fires for one query.
"""

import json
import os
import signal
import sys
import threading
from pathlib import Path

from ops.cli.main import app
from pipelines.engine.jobs import job_of
from pipelines.engine.query_driver import QueryDriver

pipeline, gate = sys.argv[1], Path(sys.argv[2])
own, commit = QueryDriver.own, QueryDriver._commit
queries, interrupted, lock = [], {}, threading.Lock()


def execution_path(query):
    job = job_of(query)
    if query.stateless:
        return "stateless, JVM" if job.projected is None else "stateless, Arrow"
    if query.in_record_order:
        return "ordered"
    if job.combine is None:
        return "aggregate, JVM"
    return "aggregate, hybrid" if job.update is None else "aggregate, Arrow"


def counted_own(self):
    queries.append(self.query.name)
    own(self)


def gated_ends(self):
    ends = json.loads(gate.read_text())["ends"][self.query.source.topic]
    return {int(partition): end for partition, end in ends.items()}


def partial_commit(self, planned, staged):
    if not json.loads(gate.read_text())["crash"]:
        commit(self, planned, staged)
        return
    for result in staged.results:
        if result.task % 2 == 0:
            self._commit_task(planned, result)
    with lock:
        interrupted[self.query.name] = {
            "path": execution_path(self.query),
            "staged_tasks": sorted(result.task for result in staged.results),
            "poison_records": len(planned.refused),
        }
        if len(interrupted) == len(queries):
            gate.with_name("interrupted.json").write_text(json.dumps(interrupted))
            os.kill(os.getpid(), signal.SIGKILL)
    threading.Event().wait()


QueryDriver.own, QueryDriver._stable_ends, QueryDriver._commit = counted_own, gated_ends, partial_commit
app(["run", pipeline])
