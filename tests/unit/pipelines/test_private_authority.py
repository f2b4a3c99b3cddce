"""HTTPS to an agent and to Kubernetes, with a CA from plain `openssl req -x509`, which has no key usage extension."""

import http.server
import ssl
import threading
from contextlib import closing

import pytest

from pipelines.config.settings import Settings
from pipelines.reads import agent_reads
from pipelines.spark import kubernetes
from statestore.server.transport import CA
from tests.support.certificates import write_certificate
from tests.support.waiting import await_


def certificate(folder, name, *options):
    write_certificate(folder / f"{name}.crt", folder / f"{name}.key", name, *options)
    return str(folder / f"{name}.crt")


class Handler(http.server.BaseHTTPRequestHandler):
    def do_DELETE(self):
        self.server.paths.append(self.path)
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def server(tmp_path):
    authority = certificate(tmp_path, "ca")
    leaf = ("-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own = certificate(tmp_path, "server", "-CA", authority, "-CAkey", tmp_path / "ca.key", *leaf)
    context.load_cert_chain(own, tmp_path / "server.key")
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.paths, server.authority = [], authority
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def connect_to_agent(host, server):
    with closing(agent_reads._connection(f"https://{host}:{server.server_port}", 30)) as connection:
        connection.connect()
        return connection.sock.getpeercert()["subjectAltName"]


def test_a_reader_trusts_the_agent_only_with_its_authority_and_under_its_name(server, tmp_path, monkeypatch):
    monkeypatch.setenv(CA, server.authority)
    assert (("IP Address", "127.0.0.1"),) == connect_to_agent("127.0.0.1", server)
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        connect_to_agent("localhost", server)
    monkeypatch.setenv(CA, certificate(tmp_path, "other"))
    with pytest.raises(ssl.SSLCertVerificationError):
        connect_to_agent("127.0.0.1", server)


def test_a_driver_deletes_the_pods_of_exited_executors(server, tmp_path, monkeypatch):
    (tmp_path / "token").write_text("a-token")
    monkeypatch.setenv(kubernetes.TOKEN_FILE, str(tmp_path / "token"))
    monkeypatch.setenv(kubernetes.CA_FILE, server.authority)
    kubernetes.remove_exited_executors(Settings(spark_master=f"k8s://https://127.0.0.1:{server.server_port}"))
    await_("both requests", lambda: len(server.paths) == 2, 30)
    assert ["Failed", "Succeeded"] == [path.rpartition("%3D")[2] for path in server.paths]
