"""The compiled loops that a record passes: loaded by each process before anybody waits for them."""

from __future__ import annotations

from pipelines.formats.json import reader, writer
from statestore.columnar import murmur3
from statestore.kafka import messages


def ready() -> None:
    """Have the machine code of all of them."""
    messages.ready()
    reader.ready()
    writer.ready()
    murmur3.ready()
