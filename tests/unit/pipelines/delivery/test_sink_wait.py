"""A run to the end of its input gives up on a sink."""

import pytest

from pipelines.driver import sink_wait
from statestore.errors import Unavailable


def test_each_outage_has_the_whole_limit(monkeypatch):
    wait = sink_wait.SinkWait(10)

    def check(now, cause):
        with monkeypatch.context() as patch:
            patch.setattr(sink_wait.time, "monotonic", lambda: now)
            wait.check({"well": "", "totals_sink": cause})

    for now, cause in [(0, "refused"), (9, "refused"), (10, ""), (11, "refused"), (20, "timed out")]:
        check(now, cause)
    with pytest.raises(Unavailable, match=r"totals_sink.*timed out"):
        check(21, "timed out")
