"""When a store server's pod becomes ready, and the address that it listens on."""

from types import SimpleNamespace

import pytest

from pipelines.config.urls import with_brackets
from statestore.server.readiness import DISCOVERY_S, DRIVER_RETURN_S, Readiness


@pytest.mark.parametrize("last_driver", ["settles", "is gone"])
def test_a_server_waits_for_every_driver_and_then_stays_ready(last_driver):
    clock = SimpleNamespace(now=0.0)
    readiness = Readiness(lambda: clock.now)
    assert not readiness.is_ready()
    for pipeline in "pq":
        readiness.report(pipeline, is_settled=False)
    clock.now = DISCOVERY_S
    readiness.report("p", is_settled=True)
    assert not readiness.is_ready()
    if last_driver == "settles":
        readiness.report("q", is_settled=True)
    else:
        clock.now = DRIVER_RETURN_S
    assert readiness.is_ready()
    readiness.report("p", is_settled=False)
    assert readiness.is_ready()


@pytest.mark.parametrize("address", ["[fd00::a:7]:8089", "tls://[1:2:3:4:5:6:7:8]:9400", "tls://10.0.0.7:9400", "a:1"])
def test_a_pods_address_gets_brackets_if_it_needs_them(address):
    assert address == with_brackets(address) == with_brackets(address.replace("[", "").replace("]", ""))
