"""Proxies that make a server on loopback seem remote. They limit no bandwidth."""

import threading
import time
from contextlib import suppress
from queue import Queue
from typing import NamedTuple

from tests.support.late_requests import LateRequests, close_all, read_frame

_CHUNK = 1024 * 1024
_IN_FLIGHT = 64


class Request(NamedTuple):
    """A Kafka request: when the client sent it, its API key, its connection's port, and its first bytes."""

    at: float
    api: int
    port: int
    head: bytes


class Relay(LateRequests):
    """For Kafka. Each request arrives a round trip late, and a connection's first one two, for the TCP handshake.

    Requests that are sent together are delayed together. `requests` lists them all.
    """

    def __init__(self, server, *, round_trip_s):
        self.requests, self.round_trip_s = [], round_trip_s
        super().__init__(server)

    def _requests(self, client, server, apis):
        in_flight = Queue(_IN_FLIGHT)
        threading.Thread(target=_deliver, args=(in_flight, client, server), daemon=True).start()
        time.sleep(self.round_trip_s)
        with suppress(OSError):
            while data := self._read(client, apis):
                in_flight.put((time.monotonic() + self.round_trip_s, data))
        in_flight.put(None)

    def _read(self, client, apis):
        if frame := read_frame(client):
            api = apis[frame[8:12]] = int.from_bytes(frame[4:6])
            self.requests.append(Request(time.monotonic(), api, client.getpeername()[1], frame[:160]))
        return frame


class PlainRelay(Relay):
    """For any protocol whose server does not tell clients its own address."""

    def _read(self, client, _apis):
        return client.recv(_CHUNK)

    def _responses(self, client, server, _apis):
        with suppress(OSError):
            while data := server.recv(_CHUNK):
                client.sendall(data)
        close_all(client, server)


def _deliver(in_flight, client, server):
    for due, data in iter(in_flight.get, None):
        time.sleep(max(0, due - time.monotonic()))
        # The other direction notices a lost server, and closes both ends.
        with suppress(OSError):
            server.sendall(data)
    close_all(client, server)
