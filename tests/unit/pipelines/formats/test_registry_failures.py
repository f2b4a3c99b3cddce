"""What a failing Schema Registry does to records, against a scripted HTTP server."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pyarrow as pa
import pytest
from structlog.testing import capture_logs

from pipelines.config.settings import Settings
from pipelines.formats import schemas
from pipelines.formats.value_decoder import BlockValues
from pipelines.plan import Column, Source
from statestore.errors import InvalidConfig, Unavailable

SOURCE = Source("S", "s", "avro", (Column("N", "n", "int"),), wrapped=False)
GOOD = (200, json.dumps({"schema": '"int"'}))
PASSWORD = "hunter2"


@pytest.fixture
def decode(monkeypatch):
    """Decodes one record while the registry gives these answers, the last of them for good."""
    answers = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, body = answers.pop(0) if len(answers) > 1 else answers[0]
            if status:
                self.send_response(status)
                self.end_headers()
                self.wfile.write(body.encode())

        def log_message(self, *_):
            pass

    def run(given, patience_s):
        answers[:] = given
        url = f"http://user:{PASSWORD}@127.0.0.1:{server.server_port}"
        schemas.connect(Settings(schema_registry_url=url, request_timeout_s=patience_s))
        columns, reasons = BlockValues(SOURCE).decode(pa.array([b"\0\0\0\0\1\x0e"]))
        return columns[0][0].as_py(), reasons[0].as_py()

    monkeypatch.setattr(schemas, "_connected", {})
    schemas._registry.cache_clear()
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield run
        server.shutdown()


def test_an_outage_is_waited_out_and_a_known_schema_needs_no_registry(decode):
    with capture_logs() as logs:
        assert (7, None) == decode([(503, ""), (0, ""), (200, "<html>"), GOOD], 60)
    assert (7, None) == decode([(503, "")], 60)
    assert logs and PASSWORD not in repr(logs)


@pytest.mark.parametrize(
    ("answer", "error"),
    [((500, ""), Unavailable), ((200, "<html>"), Unavailable), ((401, ""), InvalidConfig), ((404, ""), InvalidConfig)],
)
def test_a_lasting_failure_fails_the_batch_and_rejects_no_record(decode, answer, error):
    with pytest.raises(error) as caught:
        decode([answer], 1)
    assert PASSWORD not in str(caught.value)


def test_only_an_unknown_id_is_the_records_fault(decode):
    reason = "value does not fit the columns: the Schema Registry has no schema with id 1"
    assert (None, reason) == decode([(404, '{"error_code":40403,"message":"no"}')], 60)
