"""An error's fault survives each way in which errors travel between processes."""

import pickle
import traceback

import pytest
from confluent_kafka import KafkaError

from statestore.config import KafkaConfig
from statestore.errors import Fault, Unavailable, fault_of
from statestore.kafka.connection import unavailable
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


def test_a_rejected_request_is_no_outage():
    error = unavailable("delete_records", KafkaError(KafkaError.POLICY_VIOLATION), KafkaConfig("127.0.0.1:1"))
    assert (None, "kafka rejected a request: delete_records") == (fault_of(error), error.message)
