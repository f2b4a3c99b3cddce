"""Runs histories of the simulation, and exits with 1 at the first that breaks a guarantee."""

import argparse
import gc
import os
import secrets
import shutil
import signal
import sys
import tempfile
import textwrap
import time
import traceback
from collections import Counter
from functools import partial
from itertools import groupby
from pathlib import Path

from pyarrow import flight

from statestore import failpoints
from statestore.runtime.no_pandas import keep_pandas_out
from tests.support.simulation import mutations, scheduler

# The history to which failpoints report.
_running = []


def _arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.support.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="the first seed; default: a new one")
    parser.add_argument("--count", type=int, default=sys.maxsize, help="stop after this many histories")
    parser.add_argument("--seconds", type=float, default=60, help="begin no history after this much CPU time")
    # The default leaves the first history time to compile the product's Numba functions.
    parser.add_argument("--timeout", type=float, default=180, help="fail a history that takes this much CPU time")
    parser.add_argument("--pool", action="store_true", help="run only histories, on a pool with standby tasks")
    parser.add_argument("--bug", help="plant this bug of bugs.py")
    parser.add_argument("--mutation", help="plant this mutation, as draw.py names it")
    parser.add_argument("--trace", type=int, default=60, help="the number of lines of a failed history to print")
    parser.add_argument("--digests", action="store_true", help="print a hash of each history")
    return parser.parse_args()


def _install(*, on_pool):
    """Replace what the product binds when it is imported, and import it. Returns what a seed runs."""
    scheduler.install()
    failpoints.reach = lambda point: _running[-1].faults.reach(point)
    flight.FlightServerBase = type(
        "FlightServerBase", (), dict.fromkeys(("__init__", "shutdown"), lambda *_, **__: None)
    )
    keep_pandas_out()
    from tests.support.simulation import disks, history, pool, scenarios, spark
    from tests.support.simulation.scenarios.world import World

    disks.install()
    spark.install()
    # Finalizers must not run at moments that depend on earlier histories.
    gc.disable()
    gc.freeze()
    if on_pool:
        return lambda _seed: [pool.PoolHistory]
    return lambda seed: [history.History, *(partial(World, each) for each in scenarios.of_seed(seed))]


def _run(history_of, seed, arguments):
    """Run one history or scenario. Returns it, or None if it has failed."""
    folder = Path(tempfile.mkdtemp(prefix="simulation-", dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None))
    history = history_of(seed, folder)
    _running[:] = [history]

    def give_up(_signal, frame):
        _report_failure(history, seed, arguments, "".join([*traceback.format_stack(frame), "the history does not end"]))
        os._exit(1)

    signal.signal(signal.SIGVTALRM, give_up)
    signal.setitimer(signal.ITIMER_VIRTUAL, arguments.timeout)
    try:
        history.run()
    except Exception:
        _report_failure(history, seed, arguments, traceback.format_exc())
        return None
    finally:
        shutil.rmtree(folder)
    return history


def _report_failure(history, seed, arguments, cause):
    print(*history.trace.lines[-arguments.trace :], cause, sep="\n")
    planted = "".join(f" --{name} {value}" for name in ("bug", "mutation") if (value := getattr(arguments, name)))
    planted += " --pool" * arguments.pool
    print(f"seed {seed} failed. Repeat it with: make simulate SIMULATE='--seed {seed} --count 1{planted}'", flush=True)


def _report(faults, operations, reached):
    for title, counts in (("faults", faults), ("operations", operations)):
        print(f"{counts.total()} {title}:", *(f"{number:9} {kind}" for kind, number in counts.most_common()), sep="\n")
    points = sorted(set(failpoints.ALL_POINTS))
    missed = [point for point in points if point not in reached]
    print(f"no seed reached {len(missed)} of {len(points)} failpoints:")
    for _, group in groupby(missed, lambda point: point.partition(".")[0]):
        print(
            textwrap.fill(" ".join(group), 120, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False)
        )


def main():
    arguments = _arguments()
    if arguments.mutation:
        mutations.plant(arguments.mutation)
    runs_of = _install(on_pool=arguments.pool)
    if arguments.bug:
        from tests.support.simulation.bugs import BUGS

        BUGS[arguments.bug]()
    faults, operations, reached = Counter(), Counter(), Counter()
    count = 0
    while count < arguments.count and time.process_time() < arguments.seconds:
        seed, finished = arguments.seed + count, []
        for each in runs_of(seed):
            finished.append(_run(each, seed, arguments))
            if finished[-1] is None:
                return 1
            reached += finished[-1].faults.reached
        if arguments.digests:
            print(seed, *(each.trace.digest for each in finished))
        history = finished[0]
        faults += history.faults.struck
        operations += history.operator.done
        count += 1
        gc.collect()
    print(f"{count} histories from seed {arguments.seed} passed in {time.process_time():.0f} s of CPU time")
    _report(faults, operations, reached)
    return 0


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":
        # The order of a set of strings must be the same in every run.
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    sys.exit(main())
