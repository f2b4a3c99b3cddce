"""The check with which the sinks recognize a batch that they have written."""

import pytest

from pipelines.tables.batch import SinkFailed
from pipelines.tables.ledger import holds_batch


@pytest.mark.parametrize(("batch", "last", "holds"), [(0, None, False), (0, -1, False), (0, 0, True), (1, 0, False)])
def test_a_target_holds_its_last_batch(batch, last, holds):
    assert holds == holds_batch(batch, last=last)


def test_a_batch_before_the_targets_last_is_neither_skipped_nor_written():
    with pytest.raises(SinkFailed, match="already holds a later batch"):
        holds_batch(0, last=1)
