"""The stored keys of a query as a function of Arrow columns."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pyarrow as pa

from pipelines.formats.encode import key_encoder
from pipelines.plan import Query

KeyBytes = Callable[[Sequence[pa.Array]], pa.BinaryArray]


def key_bytes_of(query: Query) -> KeyBytes:
    """The encoder of the columns of `group_by`."""
    return key_encoder(query).stored
