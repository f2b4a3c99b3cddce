import importlib

import pytest

from infra.stack import Stack
from pipelines.formats import schemas


@pytest.fixture
def compiled_blocks():
    """Once Numba is loaded, small blocks use the compiled scanners too."""
    importlib.import_module("numba")


@pytest.fixture
def memory_schemas():
    with schemas.using(memory := schemas.MemorySchemas()):
        yield memory


@pytest.fixture(scope="session")
def registry_stack(tmp_path_factory):
    """A local stack with nothing but a Schema Registry."""
    stack = Stack(tmp_path_factory.mktemp("registry"))
    try:
        stack.up(components=["schema-registry"])
        yield stack
    finally:
        stack.down(wipe=True)
