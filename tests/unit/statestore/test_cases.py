"""Every listed behaviour of Kafka Streams' stores has a test, or does not apply."""

from tests.support.cases import DO_NOT_APPLY, every_id, marked


def test_every_case_is_tested_or_does_not_apply():
    assert (298, 3) == (len(every_id()), len(DO_NOT_APPLY))
    assert every_id() - set(DO_NOT_APPLY) == marked()
