"""A waiting query reads its upstream's batch log through a reader of its own."""

import pytest

from pipelines.driver.upstream_wait import _Tail
from statestore.kafka.admin import Admin
from statestore.kafka.producer import TransactionalProducer
from statestore.log.batch_log import DONE, BatchesLog, Done, encode
from tests.support.mock_kafka import MockKafka


@pytest.mark.full
def test_the_newest_finished_batch_is_followed():
    kafka = MockKafka()
    log = BatchesLog(_Tail(Admin(kafka.config)), "t", tasks=0)
    assert -1 == log.driver_log().done
    producer = TransactionalProducer(kafka.config, "driver", transactions=False)
    producer.produce("t", key=DONE, value=encode(Done(7)), partition=0)
    producer.flush()
    producer.close()
    assert 7 == log.driver_log().done
