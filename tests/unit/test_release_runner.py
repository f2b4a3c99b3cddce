"""The tiers leave no test out. The runner keeps a result while its files stay, and hides no failure."""

import argparse
import os
import re
import subprocess
import sys
from itertools import count

import pytest
import yaml

from statestore.failpoints import DRIVER_POINTS, SERVER_POINTS, WORKER_POINTS
from tests import ROOT
from tests.release.__main__ import report
from tests.release.keys import WorkingTree
from tests.release.listing import Collected, collect
from tests.release.matrix.faults import CHAINS_ONLY, FAULTS, SQL_ONLY
from tests.release.parts import (
    ICEBERG,
    MATRIX,
    REHEARSAL,
    ROOT_USER,
    SLOW_FAULTS,
    Part,
    ci_parts,
    named_parts,
    nightly_parts,
    release_parts,
)
from tests.release.runner import FAILED, NOT_RUN, OUTDATED, PASSED, Runner
from tests.support import conda
from tests.support.slices import parse_slice

# What the tiers run.


@pytest.fixture(scope="module")
def tests():
    return collect()


def selected(parts, tests):
    """The ids of the tests that the parts' commands select, except for those of CI."""
    selectors = [
        word for part in parts if "pytest" in part.command for word in part.command if word.startswith("tests/")
    ]
    files = {selector.partition("::")[0] for selector in selectors}
    candidates = [test for test in tests if test.is_long and (test.file in files or test.is_within(files))]
    chosen = {test.id for test in candidates if test.is_within(selectors) and not test.is_prerelease}
    folders = [path for part in parts if "test-prerelease" in part.command for path in part.paths]
    return chosen | {test.id for test in tests if test.is_prerelease and test.is_within(folders)}


def in_ci(tests):
    folders = ["tests/unit", "tests/journeys", "tests/integration"]
    short = {test.id for test in tests if not test.is_long and test.is_within(folders)}
    return short | {test.id for test in tests if test.is_within(["tests/integration/installed"]) and "wheel" in test.id}


def test_every_test_is_in_one_tier(tests):
    unregistered = Collected("tests/release/new/test_new.py::test_it", True, "")
    stray = Collected("tests/elsewhere/test_new.py::test_it", False, "")
    tests = [*tests, unregistered, stray]
    nightly = selected(nightly_parts(tests), tests) | {test.id for test in tests if test.is_within([ICEBERG])}
    assert {stray.id} == {test.id for test in tests} - in_ci(tests) - nightly
    assert set() == in_ci(tests) & nightly


def test_the_release_check_runs_every_prerelease_test(tests):
    marked = {test.id for test in tests if test.is_prerelease}
    assert marked and marked <= selected(release_parts(), tests)


def test_ci_runs_every_journey(tests):
    journeys = {test.id for test in tests if test.is_within(["tests/journeys"])}
    assert journeys and journeys <= in_ci(tests)
    (part,) = (part for part in ci_parts() if "tests/journeys" in part.paths)
    recipe = subprocess.check_output([*part.command, "--dry-run", "--assume-old=setup"], cwd=ROOT, text=True)
    assert "tests/journeys" in recipe.split()


def test_pytest_collects_every_file_that_defines_a_test(tests):
    files = (path for path in (ROOT / "tests").rglob("*.py") if not path.is_relative_to(ROOT / "tests" / "support"))
    defining = {str(path.relative_to(ROOT)) for path in files if re.search(r"^def test_", path.read_text(), re.M)}
    assert set() == defining - {test.file for test in tests}


def test_the_release_check_is_a_subset_of_the_tiers(tests):
    nightly = nightly_parts(tests)
    assert set(release_parts()) < {*ci_parts(), *nightly}
    assert len(nightly) == len({part.name for part in nightly})
    assert (REHEARSAL,) in [part.paths for part in nightly]


def matrix_of(workflow, job):
    return yaml.safe_load((ROOT / ".github" / "workflows" / workflow).read_text())["jobs"][job]["strategy"]["matrix"]


def test_the_workflows_run_every_step_of_ci_and_every_slice():
    words = [word for job in matrix_of("ci.yml", "part")["include"] for word in job["make"].split()]
    assert {part.name for part in ci_parts()} == {word for word in words if "=" not in word}
    of_ci = [word.removeprefix("TESTS=--slice=") for word in words if "=" in word]
    numbers = matrix_of("nightly.yml", "slice")["slice"]
    for slices in (of_ci, [f"{number}/{len(numbers)}" for number in numbers]):
        assert list(range(50)) == sorted(item for text in slices for item in range(50)[parse_slice(text)])


@pytest.mark.parametrize("text", ["0/3", "4/3", "1/0", "2", "-1/2", ""])
def test_a_slice_that_does_not_exist_is_rejected(text):
    with pytest.raises(argparse.ArgumentTypeError, match="such as 2/3"):
        parse_slice(text)


@pytest.mark.full
def test_actionlint_accepts_the_workflows():
    done = subprocess.run([conda.installed("actionlint=1.7") / "actionlint"], cwd=ROOT, capture_output=True, text=True)
    assert (0, "") == (done.returncode, done.stdout + done.stderr)


def test_every_test_that_a_part_names_exists(tests):
    named = [path for part in named_parts() if "pytest" in part.command for path in part.paths]
    assert named
    long_tests = [test for test in tests if test.is_long and not test.is_prerelease]
    assert [] == [path for path in named if not any(test.is_within([path]) for test in long_tests)]


def test_the_release_check_kills_at_every_failpoint_of_the_commit_protocol(tests):
    checked = in_ci(tests) | selected(release_parts(), tests)
    kills = [test for test in tests if test.file.endswith("crash/test_failpoints.py") and test.id in checked]
    armed = {point for test in kills for point in re.findall(r"'([\w.-]+)'", test.parameters)}
    assert set() == {*SERVER_POINTS, *DRIVER_POINTS, *WORKER_POINTS} - armed


def test_the_short_matrices_have_each_quick_kind_of_fault_once_on_a_workload_that_can_meet_it():
    def kind(fault):
        return re.sub(r"-\d+s$", "", fault)

    commands = [part.command for part in named_parts() if "tests.release.matrix" in part.command]
    chosen = list(SLOW_FAULTS)
    for command in commands:
        faults = command[command.index("--only") + 1].split(",")
        excluded = SQL_ONLY if {"--script", "--joins"} & set(command) else CHAINS_ONLY
        assert set(faults) <= set(FAULTS) - set(excluded)
        assert "--seed" in command
        chosen += faults
    assert sorted({kind(fault) for fault in FAULTS}) == sorted(map(kind, chosen))
    assert all("--small" in MATRIX[workload][0] for workload in ("sql", "script", "joins"))


def test_the_release_check_begins_with_the_commands_of_ci(tmp_path):
    (tmp_path / "make").write_text(f'#!/bin/sh\necho make "$@" >> {tmp_path}/calls\n')
    (tmp_path / "make").chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    subprocess.run([ROOT / ".ci" / "run"], env=environment, check=True, capture_output=True)
    setup, *calls = (tmp_path / "calls").read_text().splitlines()
    assert setup.endswith(" setup")
    assert sorted(calls) == sorted(" ".join(part.command) for part in release_parts()[: len(ci_parts())])


@pytest.mark.parametrize("target", ["setup", *(part.name for part in ci_parts())])
def test_ci_fails_with_each_of_its_steps_and_shows_its_output(tmp_path, target):
    (tmp_path / "make").write_text(f'#!/bin/sh\n[ "$2" != {target} ] || {{ echo it broke; exit 2; }}\n')
    (tmp_path / "make").chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run([ROOT / ".ci" / "run"], env=environment, check=False, capture_output=True, text=True)
    assert 2 == done.returncode
    assert f"== make {target}\nit broke\n" in done.stdout


def test_only_the_unit_tests_depend_on_the_manual():
    tree = WorkingTree(ROOT)
    assert {"test"} == {part.name for part in release_parts() if "docs/concepts.md" in tree.files_of(part)}


# The runner, in a small checkout.

FILES = {
    ".gitignore": "build\n",
    "requirements.lock": "",
    "pipelines/engine.py": "",
    "README.md": "",
    "tests/support/helper.py": "",
    "tests/release/conftest.py": "",
    "tests/release/a/test_a.py": "from tests.release.b import test_shared\n",
    "tests/release/a/test_other.py": "",
    "tests/release/a/job.sql": "",
    "tests/release/b/test_shared.py": "COMMAND = ['-m', 'tests.release.harness']\n",
    "tests/release/b/test_b.py": "",
    "tests/release/harness/__main__.py": "",
    "tests/release/docs/test_page.py": "PAGE = 'README.md'\n",
}


@pytest.fixture
def root(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    return tmp_path


@pytest.fixture
def runner(root):
    return Runner(root, root / "build")


def counting(name, *paths, needs=()):
    """A part that adds its name and seed to `build/calls`, and fails while `build/<name>.fails` exists."""
    program = (
        f"import os; print({name!r} + os.environ.get('ROLLFORWARD_SEED', ''), file=open('build/calls', 'a'));"
        f"raise SystemExit(os.path.exists('build/{name}.fails'))"
    )
    return Part(name, (sys.executable, "-c", program), paths, needs)


def calls(root):
    return (root / "build" / "calls").read_text().split()


@pytest.mark.parametrize(
    ("changed", "outdated"),
    [
        ("pipelines/engine.py", "a b docs"),
        ("pipelines/new.py", "a b docs"),
        ("requirements.lock", "a b docs"),
        ("tests/support/helper.py", "a b docs"),
        ("tests/release/conftest.py", "a b docs"),
        ("README.md", "docs"),
        ("tests/release/a/test_a.py", "a"),
        ("tests/release/a/job.sql", "a"),
        ("tests/release/b/test_shared.py", "a"),
        ("tests/release/harness/__main__.py", "a"),
        ("tests/release/b/test_b.py", "b"),
        ("tests/release/a/test_other.py", ""),
    ],
)
def test_a_change_outdates_only_the_results_that_depend_on_it(root, runner, changed, outdated):
    parts = [
        counting("a", "tests/release/a/test_a.py::test_it"),
        counting("b", "tests/release/b/test_b.py"),
        counting("docs", "tests/release/docs"),
    ]
    runner.run_remaining(parts)
    with (root / changed).open("a") as file:
        file.write("# changed\n")
    assert outdated.split() == [name for name, status in runner.statuses(parts).items() if status == OUTDATED]
    assert len(outdated.split()) == len(re.findall(r"outdated +0.0 min  last passed", runner.table(parts)))
    runner.run_remaining(parts)
    assert ["a", "b", "docs", *outdated.split()] == calls(root)


def test_a_failed_part_runs_again_and_a_pass_with_the_same_files_says_so(root, runner, monkeypatch):
    monkeypatch.setenv("ROLLFORWARD_SEED", "5")
    parts = [counting("a"), counting("b"), counting("c")]
    (root / "build" / "b.fails").touch()
    runner.run_remaining(parts[:2])
    assert {"a": PASSED, "b": FAILED, "c": NOT_RUN} == runner.statuses(parts)
    assert 1 == report(runner, parts[:2], "")
    (root / "build" / "b.fails").unlink()
    runner.run_remaining(parts)
    assert ["a", "b", "b", "c"] == calls(root)
    assert 0 == report(runner, parts, "")
    assert ["b"] == [line.split()[0] for line in runner.table(parts).splitlines() if "INTERMITTENT" in line]
    assert (root / "build" / "b.failed.log").exists()


def test_a_part_that_lacks_root_or_a_program_says_so_and_is_no_success(root, runner, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    parts = [counting("a"), counting("b", needs=(ROOT_USER, "git", "no-such-program"))]
    runner.run_remaining(parts)
    assert ["a"] == calls(root)
    assert re.search(r"b  not run .* needs root and no-such-program\n", runner.table(parts))
    assert 1 == report(runner, parts, "")


def test_a_part_with_a_skipped_test_has_not_run_and_times_are_reported(root, runner, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (root / "test_two.py").write_text(
        "import pytest\n"
        "def test_a(record_property): record_property('stop_s', 1.5)\n"
        "def test_b(): pytest.skip('needs Chromium')\n"
    )
    part = Part("two", (sys.executable, "-m", "pytest", "test_two.py"))
    runner.run_remaining([part])
    assert {"two": NOT_RUN} == runner.statuses([part])
    assert "1 of 2 tests were skipped; needs Chromium\n    test_a stop_s = 1.5\n" in runner.table([part])


def test_the_nightly_tier_runs_the_parts_that_have_waited_longest_with_its_seed(root, runner):
    parts = [counting("a"), counting("b"), counting("c")]
    # Each part seems to take a minute.
    clock = count(step=60).__next__
    assert parts[:2] == list(runner.rotate(parts, 2, 11, clock))
    parts.append(counting("d"))
    list(runner.rotate(parts, 3, 12, clock))
    assert ["a11", "b11", "c12", "d12", "a12"] == calls(root)
    assert re.search(r"b  passed .* seed 11\n", runner.table(parts))
