import pytest

from statestore import failpoints
from tests.support.chains import Killed


@pytest.fixture
def defaults(settings, machine, monkeypatch):
    def die(_signal):
        raise Killed

    (settings.home / "points").mkdir(parents=True)
    monkeypatch.setattr(failpoints, "FOLDER", str(settings.home / "points"))
    monkeypatch.setattr(failpoints, "die", die)
    return settings.model_copy(update={"batch_interval_s": machine.batch_interval_s})
