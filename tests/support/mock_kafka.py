"""librdkafka's in-process mock cluster, which can answer with any error and stores record batches unchecked."""

import ctypes
import socket
import struct

import confluent_kafka as ck

from statestore.config import KafkaConfig

PRODUCE, LIST_OFFSETS = 0, 2
LZ4 = 3
_LIBRARY = ctypes.CDLL(ck.cimpl.__file__)
_LIBRARY.rd_kafka_handle_mock_cluster.restype = ctypes.c_void_p


class MockKafka:
    """One broker on loopback, with the one-partition topic `t`."""

    def __init__(self):
        self._owner = ck.Producer({"test.mock.num.brokers": 1, "log_level": 2})
        handle = ctypes.c_void_p.from_address(id(self._owner) + object.__basicsize__)
        self._cluster = ctypes.c_void_p(_LIBRARY.rd_kafka_handle_mock_cluster(handle))
        _LIBRARY.rd_kafka_mock_topic_create(self._cluster, b"t", 1, 1)
        (broker,) = self._owner.list_topics(timeout=20).brokers.values()
        self._address = (broker.host, broker.port)
        self.config = KafkaConfig(f"{broker.host}:{broker.port}", request_timeout_s=20)

    def fail_next(self, api_key, code):
        codes = (ctypes.c_int * 1)(code)
        _LIBRARY.rd_kafka_mock_push_request_errors_array(self._cluster, api_key, ctypes.c_size_t(1), codes)

    def answer_next(self, api_key, code, *, after_ms):
        """Delay the answer to the next request that has none yet. With the code 0 it is handled as usual."""
        _LIBRARY.rd_kafka_mock_broker_push_request_error_rtts(
            self._cluster, 1, api_key, ctypes.c_size_t(1), code, after_ms
        )

    def append(self, batch):
        """Store a record batch as it is, with a Produce request of version 3."""
        request = (
            struct.pack(">hhihhhiih", 0, 3, 1, -1, -1, 1, 5_000, 1, 1) + b"t" + struct.pack(">iii", 1, 0, len(batch))
        )
        with socket.create_connection(self._address, 20) as connection:
            connection.sendall(struct.pack(">i", len(request) + len(batch)) + request + batch)
            assert connection.recv(4)


def record_batch(value, *, header_name=None, compression=0):
    """A batch of one short record without a key. It is not compressed, whatever `compression` claims."""

    def sized(data):
        return bytes([2 * len(data)]) + data

    headers = b"\0" if header_name is None else b"\2" + sized(header_name) + sized(b"v")
    record = sized(b"\0\0\0\1" + sized(value) + headers)
    checked = struct.pack(">hiqqqhii", compression, 0, 1, 1, -1, -1, -1, 1) + record
    body = struct.pack(">ibI", 0, 2, _crc32c(checked)) + checked
    return struct.pack(">qi", 0, len(body)) + body


def _crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF
