"""The parts of `make test-release`. Together they run every test."""

import re
import sys
from collections import defaultdict
from dataclasses import dataclass

from tests import ROOT

TIERS = ("unit", "integration", "release")
_LONG = re.compile(r"mark\.(full|slow)\b")


@dataclass(frozen=True)
class Part:
    name: str
    command: tuple[str, ...]


def make(target, *variables):
    return ("make", "--no-print-directory", target, *variables)


def long_tests():
    """The files with tests that CI leaves out, by their folder within the tier."""
    found = defaultdict(list)
    for tier in TIERS:
        top = ROOT / "tests" / tier
        for file in sorted(top.rglob("test_*.py")):
            if file.parent.name != "installed" and (tier == "release" or _LONG.search(file.read_text())):
                found["-".join(file.parent.relative_to(top).parts) or "other"].append(str(file.relative_to(ROOT)))
    return dict(sorted(found.items()))


def all_parts():
    """The steps of CI first, since they are the quickest to find a fault."""
    pytest = (sys.executable, "-m", "pytest", "-m", "full or slow", "--timeout", "3600")
    return [
        *(Part(target, make(target)) for target in ("lint", "types", "test", "test-integration", "test-installed")),
        Part("test-installed-git", make("test-installed", "FROM=git")),
        *(Part(f"long-{folder}", (*pytest, *files)) for folder, files in long_tests().items()),
        Part("crash-matrix", make("crash-matrix")),
        *(
            Part(f"crash-matrix-{kind}", make("crash-matrix", f"MATRIX=--{kind}"))
            for kind in ("small", "script", "joins")
        ),
        Part("game-day", make("game-day")),
    ]
