"""A stack's API counts as started only if its own process answers."""

import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import pytest

from infra import api, ports, process
from infra.errors import StartFailed

# It listens only once two servers have been started, so both were given a port that was still free.
SERVER = """
import http.server, pathlib, sys, time

pathlib.Path("live").write_text(pathlib.Path.cwd().name)
while len(list(pathlib.Path.cwd().parent.glob("*/live"))) < 2:
    time.sleep(0.01)
http.server.HTTPServer(("127.0.0.1", int(sys.argv[-1])), http.server.SimpleHTTPRequestHandler).serve_forever()
"""


@pytest.fixture
def servers(tmp_path, monkeypatch):
    monkeypatch.setattr(api, "USUAL_PORT", ports.free_port())
    monkeypatch.setattr(ports, "LAST_WAIT_S", 0)
    made = [api.ApiServer(tmp_path / name, tmp_path / f"{name}.log", tmp_path / f"{name}.json") for name in "ab"]
    yield made
    for server in made:
        process.stop(server.record)


def test_of_two_servers_that_start_together_one_gets_the_default_port_and_the_other_a_free_one(servers):
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda server: server.start([sys.executable, "-c", SERVER], {}), servers))
    assert [b"a", b"b"] == [urlopen(f"{server.url}/live").read() for server in servers]
    assert f"http://{ports.HOST}:{api.USUAL_PORT}" in {server.url for server in servers}
    assert all(server.url.removeprefix("http://") in server.target.read_text() for server in servers)


def test_a_server_that_fails_for_another_reason_is_not_started_again(servers):
    with pytest.raises(StartFailed, match="bad settings"):
        servers[0].start([sys.executable, "-c", "raise SystemExit('bad settings')"], {})
    assert 1 == servers[0].log.read_text().count("bad settings")
