"""Connections to store servers are reused, but not after an error or a long pause."""

import subprocess
import sys

import pytest

from statestore.errors import Unavailable
from statestore.server.client_pool import ClientPool


@pytest.fixture
def address(tmp_path):
    return str(tmp_path / "no.sock")


def borrowed(pool, address, pipeline="p"):
    with pool.borrow(address, pipeline) as client:
        return client


def test_a_client_serves_one_borrower_at_a_time_and_only_its_server_and_pipeline(address):
    pool = ClientPool()
    first = borrowed(pool, address)
    assert borrowed(pool, address, "other") is not first
    assert borrowed(pool, address + "2") is not first
    with pool.borrow(address, "p") as again:
        assert again is first
        assert borrowed(pool, address) is not first


def test_an_error_discards_all_clients_of_that_server(address):
    pool = ClientPool()
    other = borrowed(pool, address + "2")
    with pytest.raises(Unavailable), pool.borrow(address, "p") as failed:
        idle = borrowed(pool, address)
        failed.act("ping")
    assert borrowed(pool, address) not in (failed, idle)
    assert borrowed(pool, address + "2") is other


def test_a_client_that_was_idle_for_long_is_replaced(address):
    now = [0.0]
    pool = ClientPool(lambda: now[0])
    first = borrowed(pool, address)
    now[0] = 30
    assert borrowed(pool, address) is first
    now[0] = 90
    assert borrowed(pool, address) is not first


def test_a_store_server_starts_without_importing_pandas():
    code = (
        "import runpy, sys; runpy.run_module('statestore.server', run_name='__main__'); print('pandas' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], stdin=subprocess.DEVNULL, text=True) == "False\n"
