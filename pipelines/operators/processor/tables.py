"""A processor's view of its stores during one batch: reads for many groups at once, and writes that it sees itself.

An entry's key is the group's canonical bytes, then the element's. No group's bytes are a prefix of another's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import pyarrow as pa

from pipelines.operators.stores import Store

# A group with more entries than this is read on its own, and only as far as it is used.
PAGE = 128
_T = TypeVar("_T")


class Wave:
    """The `groups` that the processor is called for next, whose state is read together.

    `group` is that of the running call, or None outside a call. `failure` is an error that a store raised: user code
    may have caught it, but the batch must fail.
    """

    def __init__(self) -> None:
        self.groups: Sequence[bytes] = ()
        self.group: bytes | None = None
        self.failure: Exception | None = None
        self.tables: list[Table] = []

    def savepoint(self, group: bytes) -> Callable[[], None]:
        """A function that undoes the group's writes from now on, in all tables."""
        saved = [(table, table.writes_of(group)) for table in self.tables]

        def roll_back() -> None:
            for table, writes in saved:
                table.set_writes(group, writes)

        return roll_back

    def current(self) -> bytes:
        """The running call's group."""
        if self.group is None:
            raise RuntimeError("state and timers belong to a key; use them in the processor's handle methods only")
        return self.group

    def read(self, read: Callable[[], _T]) -> _T:
        """Call `read`, and record any error in `failure` before it propagates."""
        try:
            return read()
        except Exception as error:
            self.failure = error
            raise


class Table:
    """One store. Its first use in a wave reads it for all of the wave's groups. A `single` one has no elements."""

    def __init__(self, store: Store, wave: Wave, *, single: bool = False) -> None:
        self.store, self._wave, self._single = store, wave, single
        self._loaded: Sequence[bytes] | None = None
        self._pages: dict[bytes, dict[bytes, bytes]] = {}
        self._partial: set[bytes] = set()
        self._changes: dict[bytes, dict[bytes, bytes | None]] = {}
        wave.tables.append(self)

    def get(self, element: bytes = b"") -> bytes | None:
        """The value of an element of the current group."""
        group = self._wave.current()
        changes = self._changes.get(group)
        if changes is not None and element in changes:
            return changes[element]
        found = self._page(group).get(element)
        if found is None and group in self._partial:
            return self._wave.read(lambda: self.store.get(_binary([group + element]))[0].as_py())  # type: ignore[no-any-return]
        return found

    def put(self, element: bytes, value: bytes | None) -> None:
        """Set an element of the current group; None deletes it."""
        self._changes.setdefault(self._wave.current(), {})[element] = value

    def is_deleted(self, element: bytes) -> bool:
        """Whether this batch has deleted an element of the current group."""
        return self._changes.get(self._wave.current(), {}).get(element, b"") is None

    def items(self) -> list[tuple[bytes, bytes]]:
        """The current group's elements, in the order of their bytes."""
        group = self._wave.current()
        page = self._page(group)
        if group in self._partial:
            page.update((element, value) for _, element, value in self._scanned([group], None))
            self._partial.remove(group)
        merged = {**page, **self._changes.get(group, {})}
        return sorted((element, value) for element, value in merged.items() if value is not None)

    def any(self, accept: Callable[[bytes], bool]) -> bool:
        """Whether the current group has a value that is accepted. It reads no further than it must."""
        group = self._wave.current()
        known = {**self._page(group), **self._changes.get(group, {})}
        if any(value is not None and accept(value) for value in known.values()):
            return True
        return group in self._partial and any(accept(value) for _, value in self.items())

    def changes(self) -> Iterator[tuple[bytes, bytes, bytes | None]]:
        """Group, element and value of every write so far."""
        return ((group, *change) for group, changes in self._changes.items() for change in changes.items())

    def writes_of(self, group: bytes) -> dict[bytes, bytes | None]:
        """A copy of the group's writes so far."""
        return dict(self._changes.get(group, {}))

    def set_writes(self, group: bytes, writes: dict[bytes, bytes | None]) -> None:
        """Replace the group's writes."""
        self._changes[group] = dict(writes)

    def flush(self) -> None:
        """Stage the writes."""
        changes = list(self.changes())
        self.store.put(_binary([group + element for group, element, _ in changes]), _binary([c[2] for c in changes]))

    def _page(self, group: bytes) -> dict[bytes, bytes]:
        if self._loaded is not self._wave.groups:
            self._load(self._wave.groups)
        return self._pages.setdefault(group, {})

    def _load(self, groups: Sequence[bytes]) -> None:
        self._pages, self._partial = {}, set()
        if self._single:
            values = self._wave.read(lambda: self.store.get(_binary(groups))).to_pylist()
            self._pages = {group: {b"": value} for group, value in zip(groups, values, strict=True) if value}
        else:
            for group, element, value in self._scanned(groups, PAGE):
                self._pages.setdefault(group, {})[element] = value
            self._partial = {group for group, page in self._pages.items() if len(page) == PAGE}
        self._loaded = groups

    def _scanned(self, groups: Sequence[bytes], limit: int | None) -> Iterator[tuple[bytes, bytes, bytes]]:
        found = self._wave.read(lambda: self.store.scan_prefixes(_binary(groups), limit))
        for number, key, value in zip(*(column.to_pylist() for column in found.columns), strict=True):
            yield groups[number], key[len(groups[number]) :], value


def _binary(values: Sequence[bytes | None]) -> pa.BinaryArray:
    return pa.array(values, pa.binary())
