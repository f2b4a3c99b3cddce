import pytest

from tests.support.guarded_broker import guarded_broker


@pytest.fixture(scope="package")
def broker_folder(tmp_path_factory):
    return tmp_path_factory.mktemp("broker")


@pytest.fixture(scope="package")
def guarded(broker_folder):
    with guarded_broker(broker_folder) as address:
        yield address
