"""A forward iterator for reading many key ranges of one version."""

from __future__ import annotations

from pathlib import Path

import rocksdict as rd

from statestore.errors import InvalidStateStore
from statestore.rocks.errors import translated
from statestore.rocks.view import Pinned

# What an entry takes in Python lists beside its bytes.
_ENTRY_BYTES = 100


class Cursor(Pinned):
    """It seeks only if it is not already at the wanted key, so ascending ranges cross each deleted key at most once.

    Use only `first`, `read_into` and `release`: the other reads would move it.
    """

    def __init__(self, family: rd.Rdict, folder: Path) -> None:
        super().__init__(family, folder)
        # The iterator is at `_key`, the first key that is not below `_from`. `_key` is None at the end.
        self._from: bytes | None = None
        self._key: bytes | None = None

    def first(self, lower: bytes) -> bytes | None:
        """The first key that is not below `lower`."""
        self.read_into([], [], lower, None, 0, 0)
        return self._key

    def read_into(
        self, keys: list[bytes], values: list[bytes], lower: bytes, upper: bytes | None, most: int, room: int
    ) -> int:
        """Append at most `most` entries from `lower` up to `upper`, which is excluded.

        Stops early when they have used up `room` bytes; gives the room that is left.
        """
        with self._lock:
            at, key = self._iterator, self._key
            if at is None:
                raise InvalidStateStore("store was closed under an iterator", folder=self._folder)
            try:
                if self._from is None or lower < self._from or (key is not None and key < lower):
                    at.seek(lower)
                    key, self._from = at.key(), lower
                left = most
                while key is not None and left and room > 0 and (upper is None or key < upper):
                    value = at.value()
                    keys.append(key)
                    values.append(value)
                    room -= len(key) + len(value) + _ENTRY_BYTES
                    left -= 1
                    at.next()
                    key = at.key()
                if left < most:
                    self._from = keys[-1] + b"\0"
                if key is None:
                    # A damaged block ends the iteration too.
                    at.status()
                self._key = key
                return room
            except Exception as error:
                raise translated(error, self._folder) from error
            finally:
                # An error keeps this frame, and must not keep the iterator.
                del at
