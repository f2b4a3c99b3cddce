"""Lists the tests as pytest collects them, so that no test has to be registered anywhere. Also a pytest plugin."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests import ROOT


class Collected(NamedTuple):
    """`is_long` if it is marked `full`, `slow` or `prerelease`, and `is_prerelease` if it has only the last of these.

    `parameters` is the text of its parameters' values.
    """

    id: str
    is_long: bool
    parameters: str
    is_prerelease: bool = False

    @property
    def file(self):
        return self.id.partition("::")[0]

    def is_within(self, selectors):
        """Whether one of these folders, files, test functions or test ids selects it."""
        return any(self.id == each or self.id.startswith((f"{each}/", f"{each}::", f"{each}[")) for each in selectors)


def collect(root=ROOT):
    """Every test below `root/tests`. Raises `RuntimeError` if a file cannot be collected."""
    with tempfile.NamedTemporaryFile("r") as listing:
        options = ["--collect-only", "-qq", "--assert=plain", "-m", "", "-p", __name__, f"--listing={listing.name}"]
        command = [sys.executable, "-m", "pytest", *options, "tests"]
        done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"pytest cannot collect the tests:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
        return [Collected(*each) for each in json.load(listing)]


def pytest_addoption(parser):
    parser.addoption("--listing", type=Path, help="write the collected tests to this file")


def pytest_collection_finish(session):
    found = []
    for item in session.items:
        marks = {marker.name for marker in item.iter_markers()} & {"full", "slow", "prerelease"}
        values = item.callspec.params.values() if hasattr(item, "callspec") else ()
        parameters = repr([each for each in values if isinstance(each, str | tuple)])
        found.append(Collected(item.nodeid, bool(marks), parameters, is_prerelease=marks == {"prerelease"}))
    session.config.getoption("listing").write_text(json.dumps(found))
