"""`make test-release` leaves no test out, resumes, and counts only complete parts as passed."""

import re
import sys

from tests import ROOT
from tests.release.parts import TIERS, Part, all_parts
from tests.release.runner import FAILED, NOT_RUN, PASSED, Results, run_remaining


def counting(name, folder, code=0):
    """A part that adds its name to the file `calls` each time it runs."""
    program = f"open({str(folder / 'calls')!r}, 'a').write({name!r}); raise SystemExit({code})"
    return Part(name, (sys.executable, "-c", program))


def test_a_second_call_runs_only_the_parts_without_a_result(tmp_path):
    parts = [counting("a", tmp_path), counting("b", tmp_path, 3), counting("c", tmp_path)]
    results = Results(tmp_path)
    run_remaining(parts[:2], results)
    assert [PASSED, FAILED, NOT_RUN] == [results.status(part) for part in parts]
    assert results.table(parts).endswith("c  not run\n1 passed, 1 failed, 1 not run")
    results = Results(tmp_path)
    run_remaining(parts, results)
    assert "abc" == (tmp_path / "calls").read_text()
    assert [PASSED, FAILED, PASSED] == [results.status(part) for part in parts]


def test_a_part_with_a_skipped_test_has_not_run(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "test_two.py").write_text(
        "import pytest\ndef test_a(): assert 1\ndef test_b(): pytest.skip('no root')\n"
    )
    part, results = Part("two", (sys.executable, "-m", "pytest", str(tmp_path / "test_two.py"))), Results(tmp_path)
    run_remaining([part], results)
    assert NOT_RUN == results.status(part)
    assert "1 of 2 tests were skipped" in results.table([part])


def test_every_test_file_is_in_a_tier():
    files = [path.relative_to(ROOT / "tests") for path in (ROOT / "tests").rglob("test_*.py")]
    assert set(TIERS) == {file.parts[0] for file in files}


def test_the_parts_include_every_step_of_ci():
    (steps,) = re.findall(r"for target in setup (.*); do", (ROOT / ".ci" / "run").read_text())
    assert set(steps.split()) <= {part.name for part in all_parts()}
