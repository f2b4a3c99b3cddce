"""Runs a pipeline's rewind in the test's process, and interrupts it at its failpoints."""

import os
import subprocess
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from ops.drivers import control
from ops.observability.verdict import verdicts
from statestore import failpoints
from statestore.errors import InvalidInput


class Killed(BaseException):
    """Like SIGKILL, it gives a rewind no chance to release its pipeline."""


@contextmanager
def at_point(folder, point, effect, passes=0):
    """In the block, the failpoint must be reached. It then calls or raises `effect`."""
    failpoints.arm(folder, point, passes=passes)
    with patch.object(failpoints, "FOLDER", str(folder)), patch.object(failpoints, "die", side_effect=effect):
        yield
    assert not failpoints.is_armed(folder, point), point


@contextmanager
def killed_at(folder, point, passes=0):
    with at_point(folder, point, Killed, passes), pytest.raises(Killed):
        yield


def require_held(settings, registry, name):
    """The pipeline does not start, and its status says why."""
    with pytest.raises(InvalidInput, match="rewind of the pipeline is unfinished"):
        control.start(settings, registry, name)
    verdict = verdicts(settings, registry, [name])[name]
    assert "In an unfinished rewind" == verdict.headline
    assert f"`rollforward rewind {name}`" in verdict.cause


@contextmanager
def read_only(folder):
    """Within the block, nothing can be created in the folder or below it. Permissions alone would not keep root out."""
    program, deny, allow = ("chattr", "+i", "-i") if os.geteuid() == 0 else ("chmod", "u-w", "u+w")
    subprocess.run([program, "-R", deny, folder], check=True)
    try:
        yield
    finally:
        subprocess.run([program, "-R", allow, folder], check=True)
