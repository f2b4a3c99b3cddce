"""A real HTTP service with a quota, for user code to call."""

import json
import math
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        status, answer = self.server.answer(self.path[1:])
        body = json.dumps(answer).encode()
        self.wfile.write(b"HTTP/1.1 %d -\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))


class Countries(ThreadingHTTPServer):
    """Answers `/word` with the word in upper case as its country, `quota` times. It knows no word that begins with `bad`."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.quota, self.refused = math.inf, 0
        self._lock = threading.Lock()

    def answer(self, word):
        with self._lock:
            if self.quota <= 0:
                self.refused += 1
                return 429, {"error": "quota exceeded"}
            self.quota -= 1
        return (404, {}) if word.startswith("bad") else (200, {"country": word.upper()})

    def renew(self):
        self.quota = math.inf

    def client(self):
        """A function that fetches a word's answer, whatever its status, and that Spark can pickle."""
        url = self.url

        def fetch(word):
            import requests

            with requests.Session() as session:
                session.trust_env = False
                return session.get(url + word).json()

        return fetch


@pytest.fixture
def countries():
    with Countries() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()
