"""How a script's error is reported."""

import io
from contextlib import redirect_stderr

from pipelines.script_runtime.hosting.failures import failure_of
from pipelines.scripts.deployment.variables import Secrets
from statestore.errors import Fault, Unavailable, fault_of


def test_an_error_keeps_its_cause_when_the_log_cannot_be_written():
    error = Unavailable("kafka does not answer", fault=Fault.UNREACHABLE)
    with io.TextIOWrapper(io.FileIO("/dev/full", "w"), write_through=True) as full, redirect_stderr(full):
        failure = failure_of(error, "a query failed", Secrets())
    assert "kafka does not answer" in str(failure)
    assert Fault.UNREACHABLE == fault_of(failure)
