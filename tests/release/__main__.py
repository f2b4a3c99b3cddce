"""`make test-release`, or with --nightly `make test-nightly`. Runs parts, and ends with a table of their results."""

import argparse
import math
import random
import sys
from contextlib import suppress
from fnmatch import fnmatch

from tests import ROOT
from tests.release.listing import collect
from tests.release.parts import ci_parts, named_parts, nightly_parts, release_parts
from tests.release.runner import PASSED, Runner
from tests.support.slices import parse_slice

BUDGET_MINUTES = 100


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.release", description=__doc__)
    parser.add_argument("--only", metavar="PATTERN", help="run only these parts now, such as 'matrix-*'")
    parser.add_argument("--table", action="store_true", help="run nothing, and show the results so far")
    parser.add_argument(
        *("--nightly", "--rotation"),
        type=float,
        nargs="?",
        const=math.inf,
        metavar="MINUTES",
        help="run the nightly tier, and start no part after so many minutes",
    )
    parser.add_argument("--slice", type=parse_slice, metavar="K/N", help="run one of N slices of the nightly tier")
    parser.add_argument("--seed", type=int, help="the nightly tier's seed, to replay a failure; default: a new one")
    arguments = parser.parse_args()

    def choose(parts):
        if chosen := [part for part in parts if fnmatch(part.name, arguments.only or "*")]:
            return chosen
        return parser.error(f"no part matches {arguments.only}; --table lists them")

    if arguments.nightly is not None:
        runner = Runner(ROOT, ROOT / "build" / "long")
        chosen = choose(nightly_parts(collect())[arguments.slice or slice(None)])
        if arguments.table:
            return report(runner, chosen, "")
        return rotate(runner, chosen, arguments.nightly, arguments.seed)
    if arguments.seed is not None or arguments.slice:
        parser.error("--seed and --slice are for make test-nightly")
    runner = Runner(ROOT, ROOT / "build" / "release")
    chosen = choose([*ci_parts(), *named_parts()]) if arguments.only else release_parts()
    with suppress(KeyboardInterrupt):
        runner.run_remaining([] if arguments.table else chosen)
    return report(runner, list(dict.fromkeys([*release_parts(), *chosen])), f" (budget: {BUDGET_MINUTES})")


def rotate(runner, parts, minutes, seed):
    seed = random.randrange(2**31) if seed is None else seed
    print(f'seed {seed}; replay a part with: make test-nightly NIGHTLY="--seed {seed} --only PART"', flush=True)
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
