"""A process returns the memory of a large batch to the operating system."""

import subprocess
import sys

import pytest

RELEASED = """
import threading
import psutil
import pyarrow as pa
from statestore.runtime import allocator

columns = [pa.repeat(number, 250_000) for number in range(100)]
del columns
before = psutil.Process().memory_info().rss
{release}
print((before - psutil.Process().memory_info().rss) >> 20)
"""
# The first call of `trim` is the periodic one, and the second follows Arrow's release.
PERIODIC = """
trimmed = threading.Semaphore(0)
allocator.EVERY_S, allocator.trim = 0.01, trimmed.release
allocator.trim_periodically()
trimmed.acquire(), trimmed.acquire()
"""


@pytest.mark.parametrize("release", ["allocator.release_after_work()", PERIODIC], ids=["called", "periodic"])
def test_the_memory_of_a_large_batch_is_returned_after_it(release):
    program = RELEASED.format(release=release)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert int(done.stdout) > 100
