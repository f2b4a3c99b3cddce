"""The lag of stopped pipelines on a real broker.

The cases that `tests/integration/ops/test_lag.py` has no time for.
"""

import time

from tests.integration.ops.test_lag import T0, stopped
from tests.support.batches import batch_row
from tests.support.feed import create_topic

__all__ = ["stopped"]


def test_the_lag_of_a_stopped_join_follows_both_topics_until_its_last_stage_has_finished(stopped):
    stopped.deploy_join()
    assert (0, 0.0, "caught up") == ((lag := stopped.lag()).offsets, lag.seconds, lag.text)
    stopped.send(stopped.orders, T0 + 1, T0 + 5)
    stopped.send(stopped.payments, T0 + 2, T0 + 3)
    assert (4, T0 + 1) == stopped.unread()
    first, *later = stopped.stages
    spans = {stopped.orders: (0, 2), stopped.payments: (0, 1)}
    stopped.finish(0, spans, [first])
    assert (4, T0 + 1) == stopped.unread()
    stopped.finish(0, spans, later)
    # As after a rewind, the newest report is ahead of the query.
    stopped.registry.add_batch(batch_row(stopped.name, "paid", 7, offsets={"0": [0, 2], "1:0": [0, 2]}))
    assert (1, T0 + 3) == stopped.unread()
    stopped.send(stopped.payments, T0, partition=1)
    before, lag, after = time.time(), stopped.lag(), time.time()
    assert 2 == lag.offsets
    assert before - 0.1 <= T0 / 1000 + lag.seconds <= after + 0.1
    assert lag.text.endswith(" (2 records)")

    stopped.admin.delete([stopped.payments])
    stopped.admin.await_gone(stopped.payments)
    assert (None, None, False) == ((lag := stopped.lag()).offsets, lag.seconds, lag.is_kafka_down)
    assert "does not exist" in lag.error
    create_topic(stopped.kafka, stopped.payments, 2)
    assert "recreated" in stopped.lag().error
