"""A short form of the matrix: the whole of it is `make crash-matrix`."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from pipelines.config.settings import AT_ONCE
from tests.release.matrix.bench import Bench, JoinsBench, ScriptBench
from tests.release.matrix.run import run

# By whether the driver computes small batches itself.
SHORT = {False: ("kill-server",), True: ("kill-driver",)}


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a tmpfs")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("small", SHORT)
def test_faults_change_nothing(tmp_path: Path, small: bool) -> None:
    seed = int(os.environ.get("ROLLFORWARD_SEED", "20261121"))
    print(f"seed {seed}; replay with ROLLFORWARD_SEED={seed}")
    with closing(Bench(tmp_path, seed, small=small, spark_start="when-needed" if small else AT_ONCE)) as bench:
        outcomes = run(bench, SHORT[small], seed)
    assert [(name, ()) for name in SHORT[small]] == [(outcome.fault, outcome.problems) for outcome in outcomes]


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a tmpfs")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kind", [ScriptBench, JoinsBench])
def test_faults_change_nothing_in_queries_of_several_stages(tmp_path: Path, kind: type[Bench]) -> None:
    faults = ("kill-server", "kill-driver", "kill-between-stages")
    with closing(kind(tmp_path, 7)) as bench:
        outcomes = run(bench, faults, 7)
    assert [(name, ()) for name in faults] == [(outcome.fault, outcome.problems) for outcome in outcomes]
