"""Reading a detached driver's log, on this machine or through the agent."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from ops.mailbox import client
from ops.mailbox.tables import LOG
from pipelines.config.settings import Settings

FOLDER = "logs"
# The limit per read. With an agent, the text passes through the database.
_BYTES_MAX = 1024 * 1024


@dataclass(frozen=True)
class Excerpt:
    """Text from a log, and the byte offset at which the next read starts."""

    text: str
    offset: int


def driver_log(settings: Settings, name: str) -> Path:
    """The detached driver's log, on the driver's machine."""
    return settings.home / FOLDER / f"{name}-driver.log"


def read(settings: Settings, name: str, *, lines: int = 0, offset: int | None = None) -> Excerpt | None:
    """The last `lines` lines, or the text after `offset`.

    None if there is no log. Raises `Unavailable` if the agent is down.
    """
    if settings.agent:
        found = client.ask_configured(settings, LOG, name, lambda _step, _detail: None, lines=lines, offset=offset)
        return None if found is None else Excerpt(**found)
    try:
        with driver_log(settings, name).open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if offset is None:
                file.seek(max(0, size - _BYTES_MAX))
                data = b"".join(file.read(_BYTES_MAX).splitlines(keepends=True)[-lines:] if lines else ())
                return Excerpt(data.decode(errors="replace"), file.tell() if lines else size)
            # A log that is shorter than before was rotated.
            file.seek(offset if offset <= size else 0)
            return Excerpt(file.read(_BYTES_MAX).decode(errors="replace"), file.tell())
    except FileNotFoundError:
        return None
