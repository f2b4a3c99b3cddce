"""Run every test on the current commit, and end with a table. A second call runs only the parts without a result."""

import argparse
import subprocess
import sys
from contextlib import suppress
from fnmatch import fnmatch

from tests import ROOT
from tests.release.parts import all_parts
from tests.release.runner import PASSED, Results, run_remaining


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def main():
    parser = argparse.ArgumentParser(prog="make test-release", description=__doc__)
    parser.add_argument("--only", default="*", metavar="PATTERN", help="run only these parts now, such as 'long-*'")
    parser.add_argument("--table", action="store_true", help="run nothing, and show the results so far")
    arguments = parser.parse_args()
    if git("status", "--porcelain"):
        parser.error("results belong to a commit, but the working tree has changes; commit or stash them")
    commit, parts = git("rev-parse", "--short=12", "HEAD"), all_parts()
    chosen = [part for part in parts if fnmatch(part.name, arguments.only)]
    if not chosen:
        parser.error(f"no part matches {arguments.only}; --table lists them")
    results = Results(ROOT / "build" / "release" / commit)
    with suppress(KeyboardInterrupt):
        run_remaining([] if arguments.table else chosen, results)
    print(f"\nCommit {commit}\n{results.table(parts)}")
    return 0 if all(results.status(part) == PASSED for part in parts) else 1


if __name__ == "__main__":
    sys.exit(main())
