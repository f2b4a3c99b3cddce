"""A model of Arrow Flight. Each call runs the server's real handler in a thread of the server's process."""

import threading
from collections import deque
from types import SimpleNamespace

import pyarrow as pa
from pyarrow import flight

from statestore.server import service
from tests.support.simulation.scheduler import SCHEDULER, travel


class _Stream:
    """One direction of a Flight call. It ends with None, or with the error that the reader is to raise."""

    def __init__(self):
        self._chunks, self._changed = deque(), threading.Condition()
        self.schema = None

    def put(self, chunk):
        with self._changed:
            self._chunks.append(chunk)
            self._changed.notify_all()

    def begin(self, schema):
        self.schema = schema

    def write_with_metadata(self, data, metadata):
        travel()
        self.put(SimpleNamespace(data=data, app_metadata=metadata))

    def write_batch(self, data):
        self.write_with_metadata(data, None)

    def write_metadata(self, metadata):
        self.write_with_metadata(None, metadata)

    def close(self):
        self.put(None)

    done_writing = close

    def read_chunk(self, timeout_s=None):
        with self._changed:
            if not self._changed.wait_for(lambda: self._chunks, timeout_s):
                raise flight.FlightTimedOutError("deadline exceeded")
            chunk = self._chunks[0]
            if not isinstance(chunk, SimpleNamespace):
                raise chunk or StopIteration
            return self._chunks.popleft()

    def read_all(self):
        batches = [chunk.data for chunk in service._client_chunks(self)]
        return pa.Table.from_batches(batches, self.schema)


class Client:
    def __init__(self, server):
        self._server = server
        self._requests = []

    def _call(self, handle):
        travel()
        server, request, response = self._server, _Stream(), _Stream()
        # A server that is still starting does not listen yet.
        if server.process.code is not None or server.service is None:
            raise flight.FlightUnavailableError("connection refused")

        def serve():
            try:
                handle(server.service, request, response)
                response.close()
            except flight.FlightError as error:
                travel()
                response.put(error)
            server.responses.remove(response)

        server.responses.append(response)
        self._requests.append(request)
        SCHEDULER.spawn(serve, server.process)
        return request, response

    def do_action(self, action, timeout_s):
        def handle(server, _request, response):
            for body in server.do_action(None, SimpleNamespace(type=action[0], body=action[1])):
                response.write_metadata(body)

        return [SimpleNamespace(body=self._call(handle)[1].read_chunk(timeout_s).app_metadata)]

    def do_exchange(self, descriptor, _timeout_s):
        return self._call(lambda server, request, response: server.do_exchange(None, descriptor, request, response))

    def close(self):
        for request in self._requests:
            request.close()
        self._requests.clear()
