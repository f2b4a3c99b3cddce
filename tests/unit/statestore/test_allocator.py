"""A process returns the memory of a large batch to the operating system."""

import subprocess
import sys

RELEASED = """
import psutil
import pyarrow as pa
from statestore.runtime import allocator

columns = [pa.repeat(number, 250_000) for number in range(100)]
del columns
before = psutil.Process().memory_info().rss
allocator.release_after_work()
print((before - psutil.Process().memory_info().rss) >> 20)
"""


def test_the_memory_of_a_large_batch_is_returned_after_it():
    done = subprocess.run([sys.executable, "-c", RELEASED], capture_output=True, text=True, check=True, timeout=60)
    assert int(done.stdout) > 100
