"""The stored durations of the test files."""

from tests.support.durations import store, stored

FIRST, SECOND, THIRD = "tests/conftest.py", "tests/support/durations.py", "tests/unit/test_durations.py"


def test_a_run_replaces_only_its_own_files_and_forgets_deleted_ones(tmp_path):
    (file := tmp_path / "durations.json").write_text(f'{{"{FIRST}": 5, "{SECOND}": 9, "tests/test_gone.py": 70}}')
    store({SECOND: 2.4, THIRD: 0.2}, file)
    assert {FIRST: 5, SECOND: 2} == stored(file)
