import pytest

from ops.environment import script_jars
from statestore import failpoints
from tests.support.chains import Killed
from tests.support.databases import MARIADB_DRIVER, POSTGRES_DRIVER, MariaDb, Postgres
from tests.support.script_session import start_script_session
from tests.support.sinks import DELTA, DELTA_OPTIONS


@pytest.fixture(scope="module")
def session(machine, tmp_path_factory):
    """A script's session with Delta and both JDBC drivers."""
    jars = script_jars([DELTA, POSTGRES_DRIVER, MARIADB_DRIVER])
    options = {
        **DELTA_OPTIONS,
        "spark.sql.shuffle.partitions": "2",
        "spark.sql.warehouse.dir": str(tmp_path_factory.mktemp("tables")),
    }
    return start_script_session(machine, "sinks", tmp_path_factory.mktemp("spark"), jars, options)


@pytest.fixture(scope="session")
def postgres():
    server = Postgres()
    yield server
    server.close()


@pytest.fixture(scope="module")
def mariadb(session):
    server = MariaDb(session)
    yield server
    server.close()


@pytest.fixture
def kill_at(tmp_path, monkeypatch):
    """`kill_at(point, call)`: the call must reach the failpoint, where it ends with an exception that nothing catches."""
    points = tmp_path / "points"
    points.mkdir()

    def die(_signal):
        raise Killed

    def kill(point, call, passes=0):
        failpoints.arm(points, point, passes=passes)
        with pytest.raises(Killed):
            call()

    monkeypatch.setattr(failpoints, "FOLDER", str(points))
    monkeypatch.setattr(failpoints, "die", die)
    return kill
