"""An error's fault survives each way in which errors travel between processes."""

import pickle
import traceback

import pytest

from statestore.errors import Fault, Unavailable, fault_of
from statestore.kafka.faults import kafka_error
from statestore.server.protocol import from_flight, to_flight


@pytest.mark.parametrize("fault", Fault)
def test_a_fault_survives_transport_and_wrapping(fault):
    error = kafka_error(fault, "metadata", error="x" * 1000)
    chained = ValueError("the query failed")
    chained.__cause__ = error
    arrived = [
        pickle.loads(pickle.dumps(error)),
        from_flight(to_flight(error)),
        RuntimeError("".join(traceback.format_exception(error))),
        Unavailable("batch failed", error=str(error)[:300]),
        chained,
    ]
    assert {fault} == set(map(fault_of, arrived))


def test_wording_alone_is_no_fault():
    assert fault_of(Unavailable("kafka does not answer", error="authentication")) is None
