"""S3 servers that are stricter or less reliable than the local one, simulated by a small server on loopback."""

import base64
import hashlib
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from statestore.config import ObjectsConfig
from statestore.errors import Unavailable
from statestore.objects.s3 import S3Objects


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, status, body=b"", missing=0):
        self.server.seen.append((self.command, self.path, self.headers))
        self.send_response(status)
        self.send_header("Content-Length", str(len(body) + missing))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def refuse(self, status, code):
        self.answer(status, f"<Error><Code>{code}</Code></Error>".encode())

    def body(self):
        return self.rfile.read(int(self.headers["Content-Length"]))

    def do_PUT(self):
        self.body()
        if any("checksum" in name.lower() for name in self.headers):
            return self.refuse(403, "SignatureDoesNotMatch")
        return self.answer(200)

    def do_POST(self):
        digest = base64.b64encode(hashlib.md5(self.body()).digest()).decode()
        if not self.server.deletes_many:
            return self.refuse(501, "NotImplemented")
        if self.headers["Content-MD5"] != digest:
            return self.refuse(400, "MissingContentMD5")
        return self.answer(200, b"<DeleteResult/>")

    def do_DELETE(self):
        self.answer(204)

    def do_GET(self):
        self.server.cuts -= 1
        self.answer(200, b"body", missing=9 if self.server.cuts >= 0 else 0)

    def log_message(self, *_):
        pass


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.seen, server.cuts, server.deletes_many = [], 0, True
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


def write_key(path, key):
    path.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = secret\n")


@pytest.fixture
def store(server, tmp_path):
    write_key(tmp_path / "keys", "first")
    about = {"region": "us-east-1", "addressing": "path", "credentials_file": str(tmp_path / "keys"), "attempts": 3}
    store = S3Objects("b", "", ObjectsConfig("s3://b", f"http://127.0.0.1:{server.server_port}", **about))
    yield store
    store.close()


@pytest.mark.parametrize(("deletes_many", "deletions"), [(True, []), (False, ["/b/a", "/b/c"])])
def test_puts_and_deletions_suit_a_server_without_crc_checksums(server, store, tmp_path, deletes_many, deletions):
    server.deletes_many = deletes_many
    store.put("a", b"x")
    store.upload(tmp_path / "keys", "c")
    store.delete(["a", "c"])
    assert [path for method, path, _ in server.seen if method == "DELETE"] == deletions


@pytest.mark.parametrize("size", [0, 1, 600_000])
def test_an_upload_is_protected_by_a_signed_md5_alone(server, store, tmp_path, size):
    (tmp_path / "file").write_bytes(bytes(size))
    store.put("a", bytes(size))
    store.upload(tmp_path / "file", "c")
    md5 = base64.b64encode(hashlib.md5(bytes(size)).digest()).decode()
    sent = [headers for *_, headers in server.seen]
    assert [(md5, "UNSIGNED-PAYLOAD")] * 2 == [(each["Content-MD5"], each["X-Amz-Content-SHA256"]) for each in sent]
    assert all("content-md5" in each["Authorization"] for each in sent)


def test_a_truncated_body_is_requested_again(server, store):
    server.cuts = 2
    assert store.get("a") == b"body"
    server.cuts = 3
    with pytest.raises(Unavailable, match="not responding"):
        store.get("a")


def test_a_rotated_key_is_used(server, store, tmp_path):
    store.get("a")
    write_key(tmp_path / "keys", "second")
    store.get("a")
    (tmp_path / "keys").unlink()
    store.get("a")
    keys = [headers["Authorization"].split("Credential=")[1].split("/")[0] for _, _, headers in server.seen]
    assert keys == ["first", "second", "second"]
