"""A server that dies after its response's headers is reported like one that cannot be reached."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from infra import ports
from infra.dagster import Dagster
from ops.actions.dagster_reload import reload_definitions
from ops.observability.top import scrape


class HeadersOnly(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Length", "100")
        self.end_headers()

    do_POST = do_GET


@pytest.fixture
def url():
    with HTTPServer(("127.0.0.1", 0), HeadersOnly) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"


def test_top_says_that_it_cannot_read_the_metrics(url):
    page, error = scrape(url)
    assert page == "" and error.startswith("cannot read the driver's metrics: IncompleteRead")


def test_a_reload_of_dagster_reports_failure(url):
    assert reload_definitions(url) is False


def test_dagster_does_not_count_as_up_if_its_status_line_is_cut(tmp_path):
    class HalfALine(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(b"HTTP/1.1 2")

    with HTTPServer(("127.0.0.1", 0), HalfALine) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        ports.keep(tmp_path, {"webserver": server.server_port})
        assert Dagster(tmp_path, tmp_path, tmp_path).answers() is False
