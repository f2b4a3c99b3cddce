"""Makes a real broker slow: with a quota, behind a slow link, or as if it had tiered storage."""

import select
import socket
import struct
import threading
import time

from tests.support.late_requests import LateRequests, read_frame

_ALTER_CLIENT_QUOTAS = 49
_FETCH = 1
_PACKET_BYTES = 4096


class SlowLink(LateRequests):
    """A proxy whose connections share `up` bytes a second to the broker, and `down` from it. None is no limit."""

    def __init__(self, broker, *, up=None, down=None):
        self.up, self.down = up, down
        self._free_at = {True: 0.0, False: 0.0}
        self._booking = threading.Lock()
        super().__init__(broker)

    def _send(self, target, frame, *, source):
        is_up = target.getpeername() == self._broker
        if source.fileno() < 0:
            raise ConnectionResetError
        hung_up = select.poll()
        hung_up.register(source, select.POLLRDHUP)
        for at in range(0, len(frame), _PACKET_BYTES):
            packet = frame[at : at + _PACKET_BYTES]
            if rate := self.up if is_up else self.down:
                with self._booking:
                    due = self._free_at[is_up] = max(self._free_at[is_up], time.monotonic()) + len(packet) / rate
                time.sleep(max(0, due - time.monotonic()))
            if hung_up.poll(0):
                raise ConnectionResetError
            target.sendall(packet)


class TieredStorage(LateRequests):
    """A proxy that returns nothing for a fetch that waits less than `read_ms`, as Kafka 3.6 does for remote segments.

    `waits_ms` has the wait of every fetch.
    """

    def __init__(self, broker, *, read_ms):
        self.read_ms, self.waits_ms, self._cancelled = read_ms, [], set()
        super().__init__(broker)

    def _send(self, target, frame, *, source):
        if target.getpeername() == self._broker:
            api, version, request_id, name_bytes = struct.unpack_from(">hh4sh", frame, 4)
            if api == _FETCH:
                assert version >= 15, "older requests have another layout"
                # The wait follows the client's name and the header's empty tags.
                (wait_ms,) = struct.unpack_from(">i", frame, 15 + name_bytes)
                self.waits_ms.append(wait_ms)
                if wait_ms < self.read_ms:
                    self._cancelled.add((source, request_id))
                    time.sleep(wait_ms / 1000)
        elif (target, frame[4:8]) in self._cancelled:
            # No tags, throttling, error or session, and an empty array of topics.
            empty = frame[4:8] + struct.pack(">bihibb", 0, 0, 0, 0, 1, 0)
            frame = struct.pack(">i", len(empty)) + empty
        target.sendall(frame)


def set_quota(broker, client_id, bytes_per_s, kind="producer_byte_rate"):
    """Limit the clients with this `client.id`, all together. The Python client has no call for that."""
    one = struct.pack(">i", 1)
    header = struct.pack(">hhi", _ALTER_CLIENT_QUOTAS, 0, 1) + _string("test")
    entity = one + _string("client-id") + _string(client_id)
    change = one + _string(kind) + struct.pack(">d?", bytes_per_s, False)
    request = header + one + entity + change + struct.pack("?", False)
    host, _, port = broker.rpartition(":")
    with socket.create_connection((host, int(port)), 30) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        response = read_frame(connection)
    assert struct.unpack_from(">h", response, 16) == (0,), response


def _string(text):
    return struct.pack(">h", len(text)) + text.encode()
