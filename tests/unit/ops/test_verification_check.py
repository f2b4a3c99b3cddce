"""The check `verification` passes only if something was compared."""

import pytest

from ops.actions.verification import Verification
from ops.dagster.deployed import deployed
from ops.dagster.verification import _results
from statestore.integrity.verification import VerificationResult
from tests.support.ops.dagster_world import world

__all__ = ["world"]


@pytest.mark.parametrize(
    ("against", "batch", "keys", "passed"),
    [("changelog", 3, 5, True), ("changelog", 3, 0, False), ("digest", 3, 0, True), ("digest", -1, 0, False)],
)
def test_it_needs_a_compared_key_or_a_committed_checksum(world, against, batch, keys, passed):
    world.deploy("sales")
    found = Verification([VerificationResult("cities-0", batch, keys, 0, 0, (), "", "", 0.0, against)], [])
    assert [passed] == [each.passed for each in _results(deployed(world.registry.pipeline("sales")), found)]
