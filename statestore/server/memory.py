"""Divides a store server's memory budget among its tasks.

Each open task gets an equal share, whichever pipeline it belongs to. A share has eight equal parts: staged rows,
uncommitted writes, hashes of read entries, the producer's queue, the block cache, the entry cache, the key filter and
the memtables. No part grows beyond what a task gets without a budget.
"""

from __future__ import annotations

from dataclasses import replace

from statestore.config import RocksConfig, UncommittedConfig

_PARTS = 8
# A task cannot work with less, so a budget that is too small for its tasks is exceeded.
_PART_BYTES_MIN = 64 * 1024
# A database keeps the memtable size that it was opened with, even if its share grows later.
_WRITE_BUFFER_BYTES_MIN = 4 * 1024 * 1024


def part_bytes(budget_bytes: int, tasks: int) -> int:
    """The size of each part of a task's share, on a server with this budget and this number of tasks."""
    return max(_PART_BYTES_MIN, budget_bytes // (max(1, tasks) * _PARTS))


def limited(rocks: RocksConfig, uncommitted: UncommittedConfig, part: int) -> tuple[RocksConfig, UncommittedConfig]:
    """The settings of a task whose caches and buffers may each take at most `part` bytes."""
    smaller = replace(
        rocks,
        write_buffer_bytes=min(rocks.write_buffer_bytes, max(_WRITE_BUFFER_BYTES_MIN, part)),
        block_cache_bytes=min(rocks.block_cache_bytes, part),
        entry_cache_bytes=min(rocks.entry_cache_bytes, part),
    )
    return smaller, replace(uncommitted, bytes_max=min(uncommitted.bytes_max, part))
