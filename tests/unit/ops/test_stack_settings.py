"""The processes that `up` has started follow its settings file, and others keep their settings."""

import os

import pytest

from ops.local_stack.start import stack_environment
from ops.machine.environment import driver_environment, refreshed, settings_now
from ops.machine.stack_settings import ORIGIN, origin_variable
from pipelines.config.settings import load_settings
from statestore.errors import InvalidConfig

LAKE = '[sinks]\nlake = "parquet+file:///lake"\n'


@pytest.fixture
def file(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("ROLLFORWARD_")]:
        monkeypatch.delenv(name)
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project" / "rollforward.toml"


@pytest.fixture
def up(file, monkeypatch):
    """Makes this process one of a stack that was started with this file and these variables."""

    def start(text, **variables):
        file.write_text(text)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        settings = load_settings()
        added = {"ROLLFORWARD_BOOTSTRAP_SERVERS": "stack:1", **stack_environment(settings), **origin_variable(settings)}
        for name, value in added.items():
            monkeypatch.setenv(name, value)
        monkeypatch.chdir(file.parents[1])
        return settings_now()

    return start


def test_an_unchanged_file_gives_the_settings_of_up(up):
    settings = up(f'metastore_url = "sqlite:///meta.db"\npackage_dir = "jars"\n{LAKE}', ROLLFORWARD_TASKS="7")
    assert load_settings().model_dump() == settings.model_dump()


def test_added_changed_and_removed_settings_reach_a_driver(up, file):
    at_up = up("batch_interval_s = 5\nmax_records_per_batch = 10\ntasks = 2\n")
    file.write_text(f'tasks = 3\npackage_dir = "jars"\n{LAKE}')
    environment = driver_environment(refreshed(at_up))
    assert {
        "ROLLFORWARD_TASKS": "3",
        "ROLLFORWARD_SINKS": '{"lake": "parquet+file:///lake"}',
        "ROLLFORWARD_PACKAGE_DIR": str(file.parent / "jars"),
        "ROLLFORWARD_HOME": str(file.parent / ".rollforward"),
        "ROLLFORWARD_BOOTSTRAP_SERVERS": "stack:1",
    }.items() <= environment.items()
    assert not {ORIGIN, "ROLLFORWARD_BATCH_INTERVAL_S", "ROLLFORWARD_MAX_RECORDS_PER_BATCH"} & set(environment)


def test_the_variables_of_up_still_override_the_file(up, file):
    up("", ROLLFORWARD_TASKS="7", ROLLFORWARD_KAFKA='{"sasl.password": "new"}')
    file.write_text('tasks = 3\n[kafka]\n"sasl.password" = "old"\n"sasl.username" = "me"\n')
    settings = settings_now()
    assert (7, {"sasl.password": "new", "sasl.username": "me"}) == (settings.tasks, settings.kafka)


@pytest.mark.parametrize("line", ['home = "other"', 'bootstrap_servers = "other:1"', 'service = "other"'])
def test_the_settings_of_another_installation_are_not_mixed_in(up, file, line):
    at_up = up("tasks = 2\n")
    file.write_text(f"{line}\ntasks = 3\n")
    assert at_up.model_dump() == settings_now().model_dump()


def test_the_stack_outlives_its_file(up, file):
    at_up = up(LAKE)
    file.unlink()
    assert at_up.model_dump() == settings_now().model_dump()


@pytest.mark.parametrize("text", ["tasks = hunter22", 'tasks = "hunter22"'])
def test_an_invalid_file_is_an_error_that_names_it(up, file, text):
    at_up = up("")
    file.write_text(text)
    with pytest.raises(InvalidConfig) as raised:
        refreshed(at_up)
    assert str(file) in str(raised.value) and "hunter22" not in str(raised.value)


def test_a_process_that_up_did_not_start_keeps_its_settings(file):
    file.write_text('agent = "main"\n')
    at_start = settings_now()
    file.write_text(f'agent = "main"\n{LAKE}')
    assert {} == refreshed(at_start).sinks
