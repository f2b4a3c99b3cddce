"""What a deploy shows of a script's output."""

import os

import pytest

from ops.machine.jvm_output import filtered_stderr
from pipelines.scripts.deployment.variables import Secrets


@pytest.mark.parametrize(
    ("secret", "shown"),
    [
        ("sesame-1", "***"),
        ("sesame-1\n", "***\n"),
        ("first-line\nsecond-line", "***\n***"),
        ("first-line\r\n  second-line", "***\r\n  ***"),
    ],
)
def test_every_line_of_a_secret_is_masked(capfdbinary, secret, shown):
    secrets = Secrets()
    secrets.learn_environment({"PRIVATE_KEY": secret})
    with filtered_stderr(secrets.masked) as output:
        os.write(output, f"cannot parse {secret} here\n".encode())
    assert capfdbinary.readouterr().err.decode() == f"cannot parse {shown} here\n"
