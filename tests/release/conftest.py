"""Marks every test of this folder as `full`, so that no other target runs it by accident."""

from pathlib import Path

import pytest


def pytest_itemcollected(item):
    if item.path.is_relative_to(Path(__file__).parent):
        item.add_marker(pytest.mark.full)
