"""A store server's HTTP health check, for the probes of Kubernetes and other supervisors. It reveals no data."""

from __future__ import annotations

import socket
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from statestore.errors import InvalidConfig

PATH = "/healthz"


class _Handler(BaseHTTPRequestHandler):
    timeout = 10

    def do_GET(self) -> None:
        self.send_response(HTTPStatus.OK if self.path == PATH else HTTPStatus.NOT_FOUND)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing: probes come every few seconds."""


def serve_health(host: str, port: int) -> ThreadingHTTPServer:
    """Answer `GET /healthz` with 200 from a background thread. Raises `InvalidConfig` if the port cannot be bound."""

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

    try:
        server = Server((host, port), _Handler)
    except (OSError, OverflowError) as error:
        raise InvalidConfig("cannot listen on the health port", host=host, port=port, error=error) from error
    threading.Thread(target=server.serve_forever, name="health", daemon=True).start()
    return server
