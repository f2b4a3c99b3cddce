"""Import paths of the release that have moved."""

from importlib import import_module

import pipelines.moved
import statestore.moved


def test_an_old_module_name_imports_the_moved_module():
    for old, new in {**statestore.moved.MOVED, **pipelines.moved.MOVED}.items():
        assert import_module(old) is import_module(new), old


def test_a_module_that_became_a_package_keeps_its_names():
    from statestore.server import StoreServer
    from statestore.server.service import StoreServer as Moved

    assert StoreServer is Moved
