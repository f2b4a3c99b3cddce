"""Runs parts one after another, and records each result so that a later call continues from there."""

import json
import os
import subprocess
import time
from xml.etree import ElementTree

from tests import ROOT

PASSED, FAILED, NOT_RUN = "passed", "failed", "not run"


class Results:
    """The results for one commit, in a folder that also holds each part's output."""

    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self._file = folder, folder / "results.json"
        self.by_part = json.loads(self._file.read_text()) if self._file.exists() else {}

    def status(self, part):
        return self.by_part.get(part.name, {}).get("status", NOT_RUN)

    def record(self, part, status, seconds, note):
        self.by_part[part.name] = {"status": status, "seconds": round(seconds), "note": note}
        draft = self._file.with_suffix(".tmp")
        draft.write_text(json.dumps(self.by_part, indent=1) + "\n")
        draft.replace(self._file)

    def table(self, parts):
        width, lines = max(len(part.name) for part in parts), []
        for part in parts:
            found = self.by_part.get(part.name)
            detail = f"{found['seconds'] / 60:5.1f} min  {found['note']}" if found else ""
            lines.append(f"{part.name:{width}}  {self.status(part):7}  {detail}".rstrip())
        statuses = [self.status(part) for part in parts]
        lines.append(", ".join(f"{statuses.count(each)} {each}" for each in (PASSED, FAILED, NOT_RUN)))
        return "\n".join(lines)


def run_remaining(parts, results):
    """Run the parts that have no result. A failed part is not run again: a second try would hide a rare fault."""
    for part in parts:
        if results.status(part) == NOT_RUN:
            print(f"{part.name}: running", flush=True)
            _run(part, results)
            print(f"{part.name}: {results.status(part)}", flush=True)


def _run(part, results):
    log, report = (results.folder / f"{part.name}{suffix}" for suffix in (".log", ".xml"))
    report.unlink(missing_ok=True)
    # Options from the caller's environment could deselect tests.
    environment = {name: value for name, value in os.environ.items() if name not in ("TESTS", "MAKEFLAGS", "MATRIX")}
    environment["PYTEST_ADDOPTS"] = f"--junitxml '{report}'"
    started = time.monotonic()
    with log.open("wb") as output:
        code = subprocess.call(
            part.command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    seconds = time.monotonic() - started
    suite = ElementTree.parse(report).find("testsuite") if report.exists() else None
    if code:
        results.record(part, FAILED, seconds, f"exit code {code}; see {log}")
    elif suite is not None and int(suite.get("skipped")):
        results.record(part, NOT_RUN, seconds, f"{suite.get('skipped')} of {suite.get('tests')} tests were skipped")
    else:
        results.record(part, PASSED, seconds, "" if suite is None else f"{suite.get('tests')} tests")
