"""`make test-release`, or with --rotation `make test-long`. Runs parts, and ends with a table of their results."""

import argparse
import random
import sys
from contextlib import suppress
from fnmatch import fnmatch

from tests import ROOT
from tests.release.listing import collect
from tests.release.parts import release_parts, rotation_parts
from tests.release.runner import PASSED, Runner

BUDGET_MINUTES = 100


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.release", description=__doc__)
    parser.add_argument("--only", default="*", metavar="PATTERN", help="run only these parts now, such as 'matrix-*'")
    parser.add_argument("--table", action="store_true", help="run nothing, and show the results so far")
    parser.add_argument("--rotation", type=float, metavar="MINUTES", help="run the rotation's parts for so long")
    parser.add_argument("--seed", type=int, help="the rotation's seed, to replay a failure; default: a new one")
    arguments = parser.parse_args()
    is_rotation = arguments.rotation is not None
    if arguments.seed is not None and not is_rotation:
        parser.error("the release check has fixed seeds; --seed is for make test-long")
    parts = rotation_parts(collect()) if is_rotation else release_parts()
    chosen = [part for part in parts if fnmatch(part.name, arguments.only)]
    if not chosen:
        parser.error(f"no part matches {arguments.only}; --table lists them")
    runner = Runner(ROOT, ROOT / "build" / ("long" if is_rotation else "release"))
    if is_rotation and not arguments.table:
        return rotate(runner, chosen, arguments.rotation, arguments.seed)
    with suppress(KeyboardInterrupt):
        runner.run_remaining([] if arguments.table else chosen)
    return report(runner, parts, "" if is_rotation else f" (budget: {BUDGET_MINUTES})")


def rotate(runner, parts, minutes, seed):
    seed = random.randrange(2**31) if seed is None else seed
    print(f'seed {seed}; replay a part with: make test-long LONG="--seed {seed} --only PART"', flush=True)
    ran = []
    try:
        for part in runner.rotate(parts, minutes, seed):
            ran.append(part)
    except KeyboardInterrupt:
        report(runner, ran, "; interrupted")
        return 1
    return report(runner, ran, f"; {len(parts) - len(ran)} parts wait for their turn")


def report(runner, parts, remark):
    """Print the table. The exit code is 0 only if all these parts have passed."""
    print(f"\n{runner.table(parts)}{remark}")
    return 0 if set(runner.statuses(parts).values()) == {PASSED} else 1


if __name__ == "__main__":
    sys.exit(main())
