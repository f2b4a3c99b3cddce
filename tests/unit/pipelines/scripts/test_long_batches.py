"""Only one batch that outlasts the limit gives the warning."""

from pipelines.script_runtime.queries.long_batches import LongBatchWarning

BUSY = {"isTriggerActive": True, "isDataAvailable": True}
POLLING = {"isTriggerActive": True, "isDataAvailable": False}
BETWEEN_TRIGGERS = {"isTriggerActive": False, "isDataAvailable": True}


def warned(*observations):
    """Whether it warns after each observation. They are six seconds apart, and the limit is ten."""
    found = []
    warning = LongBatchWarning("q", 10, clock=lambda: 6 * len(found))
    for status, finished in observations:
        warning.observe(status, finished=finished)
        found.append(bool(warning.text))
    return found


def test_a_batch_that_does_not_end_warns_until_it_does():
    assert [False, False, True, False] == warned((BUSY, -1), (BUSY, -1), (BUSY, -1), (BUSY, 0))


def test_short_batches_an_idle_query_and_a_long_interval_do_not_warn():
    assert not any(warned(*((BUSY, batch) for batch in range(4))))
    assert not any(warned(*[(POLLING, 3)] * 4))
    assert not any(warned((BUSY, 2), *[(BETWEEN_TRIGGERS, 3)] * 4, (BUSY, 3)))
