"""Each journey has its own folder, home and broker, so it can use the manual's names and run beside other tests."""

import os
import sys
from pathlib import Path

import pytest

from tests.journeys.intervals import POLLING_DELAY
from tests.support.own_broker import own_broker

pytest.register_assert_rewrite("tests.journeys.user")

from tests.journeys.user import User  # noqa: E402

# In CI a journey shares two cores with three other test processes.
TIMEOUT_S = 3600


def pytest_itemcollected(item):
    if item.path.is_relative_to(Path(__file__).parent):
        item.add_marker(pytest.mark.timeout(TIMEOUT_S))


@pytest.fixture
def user(tmp_path, monkeypatch, machine):
    """A user in an empty folder, with an activated environment and no settings."""
    for name in [name for name in os.environ if name.startswith("ROLLFORWARD_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    user = User()
    yield user
    user.leave()


@pytest.fixture
def slow_polling(monkeypatch):
    """Idle queries on Spark look for new input less often."""
    monkeypatch.setenv("SPARK_SUBMIT_OPTS", f"-Dspark.sql.streaming.pollingDelay={POLLING_DELAY}", prepend=" ")


@pytest.fixture
def broker(user, tmp_path):
    """The address of the user's own Kafka, which `rollforward.toml` names."""
    with own_broker(tmp_path / "kafka") as stack:
        address = stack.status().bootstrap_servers
        Path("rollforward.toml").write_text(f'bootstrap_servers = "{address}"\n')
        yield address
        user.leave()
