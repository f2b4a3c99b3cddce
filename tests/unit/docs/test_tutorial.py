"""The commands of the tutorial, the SQL guide and the lakehouse guide run as written, and print what the pages show.

A fenced block with `title="NAME"` is saved as that file. An `sh` block is run. A `text` block is the output of the `sh`
block before it; spacing is ignored, and `...` matches any text.
"""

import json
import os
import re
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from tests import ROOT
from tests.support.gallery import page_of

COMMAND_TIMEOUT_S = 600
RESULT_TIMEOUT_S = 180
# These only read results, which appear some time after their input. They are polled; everything else runs once.
READS = ("rollforward query ", "rollforward dead-letters ", 'rollforward sql -e "SELECT ', "python show.py ")


@dataclass
class Step:
    """A file to save if it has a name, otherwise a shell script and the output that the page shows for it."""

    text: str
    file: str | None = None
    shown: str = "..."


def steps_of(markdown):
    steps = []
    for block in MarkdownIt().parse(markdown):
        if title := re.search(r'title="(.+)"', block.info):
            steps.append(Step(block.content, file=title[1]))
        elif block.info == "sh":
            steps.append(Step(block.content))
        elif block.info == "text":
            steps[-1].shown = block.content
    return steps


def matches(shown, printed):
    pieces = (re.escape(" ".join(piece.split())) for piece in shown.split("..."))
    return re.fullmatch(".*".join(pieces), " ".join(printed.split())) is not None


@pytest.fixture
def shell(tmp_path):
    """Runs scripts in an empty folder with default settings. Exported variables carry over to the next script."""
    folder, exports = tmp_path / "folder", tmp_path / "exports"
    folder.mkdir()
    exports.touch()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ROLLFORWARD_")}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"

    def run(step):
        if step.file:
            (folder / step.file).write_text(step.text)
            return ""
        done = subprocess.run(
            ["bash", "-c", f"set -eo pipefail\n. {exports}\n{step.text}\nexport -p > {exports}"],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        print(f"$ {step.text}{done.stdout}{done.stderr}")
        assert done.returncode == 0, f"{step.text}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    yield run
    run(Step("rollforward down\n"))


def follow(steps, shell):
    for step in steps:
        deadline = time.monotonic() + (RESULT_TIMEOUT_S if step.text.startswith(READS) else 0)
        while not matches(step.shown, printed := shell(step)):
            assert time.monotonic() < deadline, f"{step.text}\nthe page shows:\n{step.shown}\nit printed:\n{printed}"
            time.sleep(2)


def test_output_must_match_except_for_spacing_and_dots():
    assert matches("north  2  8400  ...\n", "north 2 8400 2026-01-01\n")
    assert not matches("north  2  8400  ...\n", "north 3 8400 2026-01-01\n")
    assert not matches("one\n", "one\ntwo\n")


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_the_tutorial_runs_as_written(shell):
    steps = steps_of((ROOT / "docs" / "tutorial.md").read_text())
    assert {"orders.csv", "sales.py"} == {step.file for step in steps if step.file}
    follow(steps, shell)


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_the_sql_guide_runs_as_written(shell):
    steps = steps_of((ROOT / "docs" / "guides" / "sql.md").read_text())
    assert {"orders.csv", "sales.sql"} == {step.file for step in steps if step.file}
    follow(steps, shell)


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_the_lakehouse_guide_runs_as_written(shell):
    files = [Step(text, file=name) for name, text in page_of("lakehouse").files.items()]
    follow([*files, *steps_of((ROOT / "docs" / "guides" / "lakehouse.md").read_text())], shell)


def test_the_tutorial_kills_the_driver_of_its_own_pipeline():
    tutorial = (ROOT / "docs" / "tutorial.md").read_text()
    [kill] = [step.text for step in steps_of(tutorial) if step.text.startswith("kill ")]
    pipelines = [{"pipeline": "a", "pid": None}, {"pipeline": "sales", "pid": 42}, {"pipeline": "totals", "pid": 7}]
    status = json.dumps({"pipelines": pipelines})
    stand_ins = f"""kill() {{ echo "$@"; }}; python() {{ {sys.executable} "$@"; }}
    rollforward() {{ [ $1 != status ] || echo '{status}'; }}
    """
    assert "-9 42\n" == subprocess.run(["bash", "-c", stand_ins + kill], capture_output=True, text=True).stdout
