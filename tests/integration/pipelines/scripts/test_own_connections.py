"""The variables of a script do not redirect the clients of the process that it shares with us."""

import base64
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import certifi
import pytest
from pyarrow import flight
from pyspark import cloudpickle
from sqlalchemy import text

from pipelines.config import libpq
from pipelines.config.settings import Settings
from pipelines.formats import schemas
from pipelines.metastore.database import engine_for
from pipelines.metrics.traces import traces_of
from statestore.config import ObjectsConfig
from statestore.kafka.oauth import CALLBACK, with_provider
from statestore.objects.open import open_objects
from statestore.runtime import environment
from statestore.server import transport
from tests.support.command_log.fixtures import postgres  # noqa: F401


class Recorder(BaseHTTPRequestHandler):
    """Has no object and no schema."""

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.logins.append(self.headers.get("Authorization", ""))
        self.send_response(404)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(b'{"error_code": 40403, "message": "none"}')

    do_HEAD = do_POST = do_CONNECT = do_GET


@contextmanager
def recording():
    with ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        server.logins, server.url = [], f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def ours():
    with recording() as server:
        yield server


@pytest.fixture
def theirs():
    with recording() as server:
        yield server
    assert server.logins == []


@pytest.fixture
def share(monkeypatch, theirs, tmp_path):
    """Starts with the service's variables, and then sets the script's, which always include a proxy."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "AZURE_", "PG")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setattr(environment, "_saved", None)
    plain = type(os.environ)

    def share(service, script):
        for name, value in {"AWS_EC2_METADATA_DISABLED": "true", "HOME": str(tmp_path), **service}.items():
            monkeypatch.setenv(name, value)
        environment.keep_environment()
        for name, value in {"http_proxy": theirs.url, "https_proxy": theirs.url, **script}.items():
            monkeypatch.setenv(name, value)

    yield share
    os.environ.__class__ = os.environb.__class__ = plain


def test_the_script_keeps_its_variables_while_we_use_ours(share):
    share({"STAGE": "ours"}, {"STAGE": "theirs"})
    with ThreadPoolExecutor() as script, environment.as_service():
        assert (os.getenv("STAGE"), script.submit(os.getenv, "STAGE").result()) == ("ours", "theirs")
    assert cloudpickle.loads(cloudpickle.dumps(os.environ))["STAGE"] == "theirs"


@pytest.mark.parametrize("through", ["variables", "service file"])
def test_the_metastores_database(share, postgres, tmp_path, theirs, through):  # noqa: F811
    script = dict.fromkeys(libpq.VARIABLES - {"PGSERVICE", "PGTZ", "PGDATESTYLE", "PGGEQO"}, "warehouse")
    script |= {"PGHOST": "127.0.0.1", "PGHOSTADDR": "127.0.0.1", "PGPORT": str(theirs.server_port)}
    if through == "service file":
        entry = f"[sales]\nhostaddr=127.0.0.1\nport={theirs.server_port}\noptions=-c search_path=sales\n"
        (tmp_path / "services").write_text(entry)
        script = {"PGSERVICE": "sales", "PGSERVICEFILE": str(tmp_path / "services")}
    share({"PGOPTIONS": "-c search_path=ours"}, script)
    engine = engine_for(postgres)
    with engine.connect() as connection:
        assert connection.scalar(text("SHOW search_path")) == "ours"
    engine.dispose()


def test_s3(share, ours, theirs):
    service = {"AWS_ENDPOINT_URL": ours.url, "AWS_ACCESS_KEY_ID": "ours", "AWS_SECRET_ACCESS_KEY": "made-up"}
    share(service, {"AWS_ENDPOINT_URL_S3": theirs.url, "AWS_ACCESS_KEY_ID": "theirs", "AWS_PROFILE": "missing"})
    with closing(open_objects(ObjectsConfig("s3://snapshots"))) as objects:
        assert objects.head("a") is None
    assert "Credential=ours/" in ours.logins[0]


def test_azure(share, ours, theirs, unique):
    service = {"AZURE_STORAGE_ENDPOINT": ours.url, "AZURE_STORAGE_ACCOUNT_NAME": "ours"}
    service["AZURE_STORAGE_ACCOUNT_KEY"] = base64.b64encode(b"made-up").decode()
    share(service, {"AZURE_STORAGE_ENDPOINT": theirs.url, "AZURE_STORAGE_TOKEN": "theirs"})
    with closing(open_objects(ObjectsConfig(f"az://snapshots/{unique}"))) as objects:
        assert objects.head("a") is None
    assert ours.logins[0].startswith("SharedKey ours:")
    with os.popen("echo $AZURE_STORAGE_TOKEN") as child:
        assert child.read() == "theirs\n"


def test_the_schema_registry(share, ours, theirs, monkeypatch):
    monkeypatch.setattr(schemas, "_connected", {})
    url = "ROLLFORWARD_SCHEMA_REGISTRY_URL"
    share({url: ours.url}, {url: theirs.url, "SSL_CERT_FILE": "missing"})
    assert schemas.current().by_id(1) is None
    assert ours.logins


def test_traces(share, ours):
    traces = traces_of(Settings(otlp_endpoint=f"{ours.url}/v1/traces"), "p")
    share({}, {})
    with traces.span("batch"):
        pass
    traces.close()
    assert ours.logins


def test_a_store_server(share, ours):
    share({transport.CA: certifi.where(), transport.TOKEN: "made-up"}, {transport.CA: "missing"})
    address = f"tls://127.0.0.1:{ours.server_port}"
    reached = []
    # This closes each connection at once.
    ours.verify_request = lambda _request, peer: reached.append(peer)
    with transport.client(address) as client, pytest.raises(flight.FlightUnavailableError):
        client.list_actions(transport.options(address, 30))
    assert reached


def token(_config):
    return os.environ["AWS_ACCESS_KEY_ID"], 0


def test_kafkas_token_function(share):
    share({"AWS_ACCESS_KEY_ID": "ours", "AWS_ROLE_SESSION_NAME": "ours"}, {"AWS_ACCESS_KEY_ID": "theirs"})
    assert with_provider({CALLBACK: f"{__name__}:token"})[CALLBACK](None) == ("ours", 0)
