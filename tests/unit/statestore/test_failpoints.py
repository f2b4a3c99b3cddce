import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from statestore import failpoints

POINT, VISITORS = "commit.delivered", 8


@pytest.mark.parametrize(("passes", "signals"), [(0, 1), (VISITORS - 1, 1), (VISITORS, 0)])
def test_simultaneous_visits_all_count_and_only_one_fires(tmp_path, monkeypatch, passes, signals):
    sent, together = [], threading.Barrier(VISITORS)
    monkeypatch.setattr(failpoints, "FOLDER", str(tmp_path))
    monkeypatch.setattr(failpoints, "die", sent.append)

    def visit(_):
        together.wait()
        failpoints.reach(POINT)

    with ThreadPoolExecutor(VISITORS) as threads:
        for _ in range(50):
            sent.clear()
            failpoints.arm(tmp_path, POINT, passes=passes)
            list(threads.map(visit, range(VISITORS)))
            assert sent == [signal.SIGKILL] * signals
            assert failpoints.is_armed(tmp_path, POINT) == (not signals)
