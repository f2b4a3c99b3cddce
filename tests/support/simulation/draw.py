"""Measures the simulation: draws mutations of the protocol's code at random, and gives it a minute of CPU time for each."""

import argparse
import ast
import os
import random
import subprocess
import sys

from tests import ROOT
from tests.support.simulation import mutations

LIMIT_S = 60
# The files to draw from, each without its functions for monitoring, memory limits, queries, backfills, dead-letter
# replays and clones, and those that need a JVM.
SCOPE = {
    # Commit.
    "statestore/server/task.py": "limit_memory _apply_memory_limit free_disk entry entries commit_load metrics _status",
    "statestore/server/transaction.py": "",
    "statestore/server/commit_records.py": "",
    "pipelines/driver/executor.py": "",
    "pipelines/driver/stage.py": "cold_start_limit traced",
    "pipelines/driver/tasks.py": "hint",
    "pipelines/driver/lockstep.py": "run_replay run_corrections _correction_plan",
    # Fencing.
    "statestore/server/fencing.py": "",
    "pipelines/driver/batch_log.py": "_require_copied",
    # Recovery.
    "statestore/server/opening.py": "to_json",
    "statestore/recovery/executor.py": "",
    "statestore/recovery/checks.py": "_evidence_of_loss",
    "statestore/recovery/replay.py": "",
    "statestore/recovery/full_replay.py": "",
    "statestore/recovery/bulk_load.py": "",
    # Resume.
    "pipelines/driver/resume.py": "",
    "pipelines/driver/shrink_batch.py": "",
    "pipelines/driver/triggers.py": "",
    # Delivery.
    "pipelines/delivery/stage.py": "",
    "pipelines/tables/files/log.py": "",
    "pipelines/admin/undelivered.py": "",
    # Rescale.
    "pipelines/admin/rescale.py": "to_json",
    "pipelines/admin/generation.py": "",
    "statestore/server/state_load.py": "",
}


def draw(seed, count):
    """Yield the name and the description of one mutation for each of `count` random lines."""
    lines = [
        (file, line, found)
        for file, without in SCOPE.items()
        for line, found in mutations.by_line(mutations.parse(file), without.split()).items()
    ]
    source = random.Random(seed)
    for file, line, found in source.sample(lines, count):
        number = source.randrange(len(found))
        yield f"{file}:{line}:{number}", "  ->  ".join(ast.unparse(node)[:120] for node in found[number])


def _verdict(name, seed):
    before = os.times()
    options = ["--mutation", name, "--seed", str(seed), "--seconds", str(LIMIT_S), "--timeout", str(LIMIT_S / 3)]
    done = subprocess.run(
        [sys.executable, "-m", __package__, *options], cwd=ROOT, capture_output=True, text=True, check=False
    )
    after = os.times()
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    if done.returncode == 0 or seconds > LIMIT_S:
        return "SURVIVED"
    if "Repeat it with" not in done.stdout:
        raise RuntimeError(done.stderr)
    finder = "scenario" if "in the scenario" in done.stdout else "history"
    return f"found by a {finder} in {seconds:.0f} s: {done.stdout.splitlines()[-1].partition('.')[0]}"


def main():
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}.draw", description=__doc__)
    parser.add_argument(
        "--seed",
        type=int,
        required=True,
        help="of the draw and of the first history, which must pass without a mutation, as must the next hundred",
    )
    parser.add_argument("--count", type=int, default=40)
    parser.add_argument(
        "--run", type=int, nargs="*", help="run the mutations with these numbers, or else all; default: only list them"
    )
    arguments = parser.parse_args()
    for number, (name, change) in enumerate(draw(arguments.seed, arguments.count), 1):
        if arguments.run is None:
            print(number, name, change)
        elif number in arguments.run or not arguments.run:
            print(number, name, _verdict(name, arguments.seed), flush=True)


if __name__ == "__main__":
    main()
