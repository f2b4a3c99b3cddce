"""A client dies between opening a scan and sending its key ranges."""

from unittest.mock import Mock

import pytest

from statestore.errors import Unavailable
from statestore.server.service import StoreServer


def test_a_scan_without_ranges_fails_as_unavailable():
    task, reader = Mock(), Mock(read_chunk=Mock(side_effect=StopIteration))
    with pytest.raises(Unavailable, match="before its key ranges"):
        StoreServer._scan(Mock(), task, {"token": 1, "limit": None}, reader, Mock())
    task.scan.assert_not_called()
