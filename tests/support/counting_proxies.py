"""Proxies that count the bytes that a server sends."""

from contextlib import suppress

from tests.support.late_requests import LateRequests, close_all


class CountingProxy(LateRequests):
    """For Kafka. It leaves out responses that are smaller than `bytes_min`."""

    def __init__(self, server, *, bytes_min=0):
        self.received, self._bytes_min = 0, bytes_min
        super().__init__(server)

    def _send(self, target, frame, *, source):
        if source.getpeername() == self._broker and len(frame) >= self._bytes_min:
            with self._lock:
                self.received += len(frame)
        super()._send(target, frame, source=source)

    def cost_of(self, action):
        before = self.received
        action()
        return self.received - before


class PlainCountingProxy(CountingProxy):
    """For any protocol."""

    def _requests(self, client, server, _apis):
        self._copy(client, server)

    def _responses(self, client, server, _apis):
        self._copy(server, client)

    def _copy(self, source, target):
        with suppress(OSError):
            while data := source.recv(65_536):
                self._send(target, data, source=source)
        close_all(source, target)
