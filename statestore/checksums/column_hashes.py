"""Computes the same entry hashes as `checksum.entry_hashes` on Arrow columns, without a Python object per entry.

`rows_of` matches the keys that a batch writes with those that it read, whose hashes are already known.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import xxhash._xxhash as library  # type: ignore[import-not-found]
from numba import types

from statestore.columnar.buffers import Field, as_field
from statestore.columnar.jit import compiled, external, memcmp, memcpy

Hashes = npt.NDArray[np.uint64]
Rows = npt.NDArray[np.int64]

_xxh3 = external(library.__file__, "XXH3_64bits_withSeed", types.uint64, types.intp, types.intp, types.uint64)


def column_hashes(keys: pa.BinaryArray, values: pa.BinaryArray) -> Hashes:
    """The 64-bit hash of each key-value pair in two Arrow columns. A null value means no entry, and gives 0."""
    return _hashes(as_field(keys), as_field(values))


def rows_of(keys: pa.BinaryArray, known: pa.BinaryArray) -> Rows:
    """For each of `keys`, its index in the Arrow column `known`, found in one forward pass over both.

    This assumes that the keys are in the order of `known`. From the first key that is not found, all results are -1,
    even for keys that `known` has.
    """
    return _rows_of(as_field(keys), as_field(known))


@compiled
def _hashes(keys: Field, values: Field) -> Hashes:
    (key_bytes, key_ends, _), (value_bytes, value_ends, value_nulls) = keys, values
    found = np.zeros(len(value_nulls), np.uint64)
    longest = 0
    for row in range(len(found)):
        size = key_ends[row + 1] - key_ends[row] + value_ends[row + 1] - value_ends[row]
        longest = max(longest, size)
    # The key and value are hashed as one byte string.
    entry = np.empty(longest + 1, np.uint8)
    place = entry.ctypes.data
    for row in range(len(found)):
        if not value_nulls[row]:
            key_size, value_size = key_ends[row + 1] - key_ends[row], value_ends[row + 1] - value_ends[row]
            memcpy(place, key_bytes + key_ends[row], key_size)
            memcpy(place + key_size, value_bytes + value_ends[row], value_size)
            found[row] = _xxh3(place, key_size + value_size, np.uint64(key_size))
    # Keeps `entry` alive until here. Numba would otherwise free it while its address is in use.
    entry[0] = 0
    return found


@compiled
def _rows_of(keys: Field, known: Field) -> Rows:
    (key_bytes, key_ends, key_nulls), (known_bytes, known_ends, known_nulls) = keys, known
    found = np.full(len(key_nulls), -1, np.int64)
    next_row = 0
    for row in range(len(found)):
        size, at = key_ends[row + 1] - key_ends[row], key_bytes + key_ends[row]
        for candidate in range(next_row, len(known_nulls)):
            if known_ends[candidate + 1] - known_ends[candidate] == size and not memcmp(
                at, known_bytes + known_ends[candidate], size
            ):
                found[row] = candidate
                next_row = candidate + 1
                break
        else:
            # Stop, because each further miss would scan all of `known`.
            break
    return found


def ready() -> None:
    """Compile the Numba functions, or load them from the cache, ahead of their first use."""
    nothing = pa.array([], pa.binary())
    column_hashes(nothing, nothing)
    rows_of(nothing, nothing)
